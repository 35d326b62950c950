"""Every reader of Parquet files reports a file that is damaged inside, for which Arrow raises built-in errors."""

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

TABLE = pa.table({"id": ["ada"], "kind": ["identity"], "photos": ["ada/"]})
MAGIC = b"PAR1"  # A file starts and ends with these bytes. The four bytes before the last ones are the footer's length.


def zero_footer(data):
    length = int.from_bytes(data[-8:-4], "little")
    return data[: -8 - length] + bytes(length) + data[-8:]


def zero_pages(data):
    footer_start = len(data) - 8 - int.from_bytes(data[-8:-4], "little")
    return MAGIC + bytes(footer_start - len(MAGIC)) + data[footer_start:]


def break_column_name(data):
    return data.replace(b"photos", b"phot\xffs")


@pytest.fixture(params=[zero_footer, zero_pages, break_column_name])
def damaged(request):
    file = io.BytesIO()
    pq.write_table(TABLE, file, store_schema=False)
    return request.param(file.getvalue())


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


def test_a_deletion_and_its_proof_name_a_shared_table(damaged, tmp_path):
    run = Run(str(tmp_path))
    run.open(recipe.load("face-world"), "b" * 64)
    storage.write_bytes(run.path("rejected.parquet"), damaged)
    with pytest.raises(StorageError, match=r"rejected\.parquet is damaged and may name ada"):
        sweep.delete(run.location, "ada")
    assert "it cannot be read" in dict(proof.scan(run.location, "ada", set()).found)["rejected.parquet"]


def test_stored_measurements_count_as_missing(damaged, tmp_path):
    storage.write_bytes(tmp_path / "measured.parquet", damaged)
    assert _read_if_intact(Run(str(tmp_path)), "measured.parquet") == []


def test_a_backup_does_not_use_the_file(damaged):
    assert not files.is_valid("rejected.parquet", damaged)
    assert archives.decode(damaged, TABLE.schema) is None
