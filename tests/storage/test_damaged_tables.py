"""Tests how the readers of Parquet files handle damage that Arrow reports as OSError or UnicodeDecodeError."""

from __future__ import annotations

import io

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from magicid import recipe, storage
from magicid.adapters._measurements import _read_if_intact
from magicid.errors import ManifestError, StorageError
from magicid.operations.deletion import proof, sweep
from magicid.people import manifests
from magicid.runs._ledger_view import LedgerReader
from magicid.runs.directory import Run
from serve.backup import archives, files

TABLE = pa.table({"id": ["ada"], "name": ["ada"], "kind": ["identity"], "photos": ["ada/"]})
MAGIC = b"PAR1"  # A file starts and ends with this. The four bytes before the closing magic hold the footer's length.


def zero_footer(data):
    length = int.from_bytes(data[-8:-4], "little")
    return data[: -8 - length] + bytes(length) + data[-8:]


def zero_pages(data):
    footer_start = len(data) - 8 - int.from_bytes(data[-8:-4], "little")
    return MAGIC + bytes(footer_start - len(MAGIC)) + data[footer_start:]


def break_column_name(data):
    return data.replace(b"photos", b"phot\xffs")


def break_string(data):
    return data.replace(b"identity", b"identit\xff")


def zero_last_column(data):
    column = pq.ParquetFile(io.BytesIO(data)).metadata.row_group(0).column(TABLE.num_columns - 1)
    start = column.dictionary_page_offset
    return data[:start] + bytes(column.total_compressed_size) + data[start + column.total_compressed_size :]


def encode_table():
    file = io.BytesIO()
    pq.write_table(TABLE, file, store_schema=False, compression="none")
    return file.getvalue()


@pytest.fixture(params=[zero_footer, zero_pages, zero_last_column, break_column_name])
def damaged(request):
    return request.param(encode_table())


def test_reading_a_table_names_the_file(damaged, tmp_path):
    storage.write_bytes(tmp_path / "rows.parquet", damaged)
    with pytest.raises(StorageError, match=r"rows\.parquet is not a whole Parquet file"):
        storage.read_table(tmp_path / "rows.parquet")


def test_reading_a_manifest_names_the_file(damaged, tmp_path):
    storage.write_bytes(tmp_path / "people.parquet", damaged)
    with pytest.raises(ManifestError, match=r"people\.parquet is not a valid Parquet file"):
        manifests.read_manifest(str(tmp_path / "people.parquet"))


def test_reading_the_ledger_names_the_snapshot(damaged, tmp_path, monkeypatch):
    monkeypatch.setattr("time.sleep", lambda _: None)
    storage.write_bytes(tmp_path / "ledger/snapshot-00000001-00000001.parquet", damaged)
    with pytest.raises(StorageError, match=r"00000001\.parquet is damaged"):
        LedgerReader(Run(str(tmp_path))).read()


@pytest.mark.parametrize("damage", [zero_footer, zero_pages, zero_last_column, break_column_name, break_string])
def test_a_deletion_and_its_scan_report_a_damaged_shared_table(damage, tmp_path):
    run = Run(str(tmp_path))
    run.open(recipe.load("face-world"), "b" * 64)
    storage.write_bytes(run.path("rejected.parquet"), damage(encode_table()))
    with pytest.raises(StorageError, match=r"rejected\.parquet is damaged and may name ada"):
        sweep.delete(run.location, "ada")
    assert "it cannot be read" in dict(proof.scan(run.location, "ada", set()).found)["rejected.parquet"]


def test_stored_measurements_count_as_missing(damaged, tmp_path):
    storage.write_bytes(tmp_path / "measured.parquet", damaged)
    assert _read_if_intact(Run(str(tmp_path)), "measured.parquet") == []


def test_a_backup_does_not_use_the_file(damaged):
    assert not files.is_valid("rejected.parquet", damaged)
    assert archives.decode(damaged, TABLE.schema) is None


def test_a_restore_does_not_keep_a_table_with_a_damaged_string():
    assert files.is_valid("rejected.parquet", encode_table())
    assert not files.is_valid("rejected.parquet", break_string(encode_table()))
