"""The format in which a backup keeps many small files: a Parquet table with checksums."""

from __future__ import annotations

import io

import pyarrow as pa
import pyarrow.parquet as pq

from magicid import storage
from magicid.errors import StorageError
from magicid.storage import errors as storage_errors
from magicid.storage._parquet import PARQUET_DAMAGE_ERRORS
from magicid.storage._single_files import read_if_present


def encode(table: pa.Table) -> bytes:
    """Return the content of an archive's file."""
    file = io.BytesIO()
    pq.write_table(table, file, use_dictionary=False, write_page_checksum=True)
    return file.getvalue()


def decode(data: bytes | None, schema: pa.Schema) -> pa.Table | None:
    """Return an archive's rows, which a missing file does not have, or None if it is damaged."""
    if data is None:
        return schema.empty_table()
    try:
        return pq.ParquetFile(pa.BufferReader(data), page_checksum_verification=True).read().cast(schema)
    except (*PARQUET_DAMAGE_ERRORS, ValueError):
        return None


def read_earlier(copy: str | None, name: str, schema: pa.Schema) -> pa.Table:
    """Return the reusable rows of an archive in an earlier copy of the run. Raises StorageError during an outage."""
    data = None
    try:
        data = read_if_present(storage.join(copy, name)) if copy else None
    except StorageError as error:  # The earlier backup may be in cold storage.
        if storage_errors.transient(error):
            raise
    return decode(data, schema) or schema.empty_table()
