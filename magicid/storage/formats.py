"""Reads and writes JSON, Parquet and safetensors files."""

from __future__ import annotations

import io
import itertools
import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import safetensors.numpy

from magicid.errors import StorageError
from magicid.storage._parquet import PARQUET_DAMAGE_ERRORS
from magicid.storage.files import read_bytes, write_bytes
from magicid.storage.locations import public_name

_BATCH_ROWS = 8192  # rows of a table that are held as Python objects at once


def write_json(location: str | Path, value: Any) -> str:
    """Write indented JSON with sorted keys atomically, and return its SHA-256."""
    return write_bytes(location, (json.dumps(value, indent=2, sort_keys=True) + "\n").encode())


def read_json(location: str | Path) -> Any:
    """Read JSON. Raises StorageError when it is missing or not JSON."""
    try:
        return json.loads(read_bytes(location))
    except ValueError as error:
        raise StorageError(f"{public_name(location)} is not valid JSON: {error}", "remove it and run again") from error


def write_table(location: str | Path, rows: Iterable[dict[str, Any]], schema: pa.Schema, *, staging: str = "") -> str:
    """Write rows atomically as one Parquet file with the given schema, and return its SHA-256.

    `rows` may be a generator. Only one batch of rows is held as Python objects at a time. `write_bytes` explains
    `staging`.
    """
    buffer = io.BytesIO()
    remaining = iter(rows)
    with pq.ParquetWriter(buffer, schema) as writer:
        batch = list(itertools.islice(remaining, _BATCH_ROWS))
        while True:
            writer.write_table(pa.Table.from_pylist(batch, schema=schema))
            if not (batch := list(itertools.islice(remaining, _BATCH_ROWS))):
                break
    return write_bytes(location, buffer.getvalue(), staging=staging)


def read_table(location: str | Path, columns: list[str] | None = None) -> list[dict[str, Any]]:
    """Read the rows of a Parquet file, or some of its columns. Raises StorageError if it is missing or damaged."""
    return list(iter_table(location, columns))


def iter_table(location: str | Path, columns: list[str] | None = None) -> Iterator[dict[str, Any]]:
    """Yield the rows of a Parquet file as dicts. Only one batch of rows is converted to Python objects at a time."""
    data = read_bytes(location)
    try:
        # Most tables are so small that threads for reading ahead or for decoding cost more time than they save.
        file = pq.ParquetFile(pa.BufferReader(data), pre_buffer=False)
        for batch in file.iter_batches(_BATCH_ROWS, columns=columns, use_threads=False):
            yield from batch.to_pylist()
    except PARQUET_DAMAGE_ERRORS as error:
        raise StorageError(
            f"{public_name(location)} is not a whole Parquet file: {error}", "remove it and run again"
        ) from error


def write_arrays(location: str | Path, arrays: dict[str, np.ndarray], metadata: dict[str, str] | None = None) -> str:
    """Write named arrays atomically as safetensors, and return the file's SHA-256."""
    contiguous = {name: np.ascontiguousarray(array) for name, array in arrays.items()}
    return write_bytes(location, safetensors.numpy.save(contiguous, metadata=metadata))


def read_arrays(location: str | Path) -> dict[str, np.ndarray]:
    """Read a safetensors file as named arrays. Raises StorageError when it is missing or corrupt."""
    data = read_bytes(location)
    try:
        return dict(safetensors.numpy.load(data))
    except Exception as error:
        raise StorageError(
            f"{public_name(location)} is not a whole safetensors file: {error}", "remove it and run again"
        ) from error
