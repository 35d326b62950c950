"""Reads the rows of a run that name a person."""

from __future__ import annotations

import io
from functools import cache

import pyarrow.parquet as pq


@cache
def rows_of(name: str, data: bytes) -> list[str]:
    """Split a file into the parts that can belong to different people: the rows of a table, or else the whole file."""
    if name.endswith(".parquet"):
        return [str(row) for row in pq.ParquetFile(io.BytesIO(data)).read().to_pylist()]
    text = data.decode("latin-1")
    return text.splitlines() if name.endswith(".jsonl") else [text]
