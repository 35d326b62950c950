"""The declaration of stored files covers the layouts of all released versions, and says whom each file belongs to.

`magicid.runs.layout` has a path pattern for each kind of file in a run directory. `sweep.delete` relies on these
patterns to erase a person, so an undeclared file could keep personal data.
"""

from __future__ import annotations

import json
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from magicid import storage
from magicid.operations.deletion import sweep
from magicid.runs import layout
from magicid.runs._transfer import Action
from tests.runs.declared import read_files

# The paths that released versions wrote for one person, with the clip ids that their tables name.
EVERY_VERSION = """
    identities/{id}/identity.parquet  identities/{id}/photo-0.png
    clips/{c2}/{clip}.mp4  clips/{c2}/{clip}.safetensors  text/{clip}.safetensors
    scored/{id}/part-1f.parquet  rewards/{id}.parquet  pairs/{id}.parquet  pairs/{id}.rejected.parquet
    evaluation/{id}/part-1f.parquet  curve/{id}/part-1f.parquet
    training/{id}/sft/lora.safetensors  training/{id}/sft/checkpoints/sft-00000020.safetensors
    training/{id}/hpo/log.parquet  training/{id}/hpo/steps/step-000020.safetensors  training/{id}/hpo/logs/csv/a.csv
    adapters/{id}/0123456789ab/manifest.json  adapters/{id}/0123456789ab/pytorch_lora_weights.safetensors
    adapters/{id}/aliases.json  attempts/5e/{clip}.json  attempts/5e/ScoreMotion-{id}-{clip}.json
"""
FIRST_VERSIONS = """
    identities/{id}/ahead.json  attempts/5e/identity-{id}.json
    training/{id}/hpo/validation/step-000020.mp4  training/{id}/hpo/validation/step-000020.safetensors
"""
THIRD_VERSION = "pairs/{id}.faces.parquet  training/{id}/hpo/candidates.parquet  sent/{id}/0a-1.png"
FOURTH_VERSION = "clips/{c2}/{clip}-still.safetensors  attempts/5e/PhotoChecker-{id}-photos.json"
LAYOUTS = {
    "first and second": EVERY_VERSION + FIRST_VERSIONS,
    "third": EVERY_VERSION + THIRD_VERSION,
    "fourth": f"{EVERY_VERSION} {THIRD_VERSION} {FOURTH_VERSION}",
}
SHARED = """
    recipe.toml  run.json  prompts.parquet  driver/lease-00000001.json  driver/beat-00000001.json  ray_train/a/x.json
    scored/_shared/part-1f.parquet  made/part-1f.parquet  clips/00/{clip}.mp4  clips/00/{clip}.safetensors
    text/0123456789abcdef01234567.safetensors  attempts/5e/ScoreMotion-_shared-{clip}.json
"""


def write_paths(run: Path, paths: str, person: str | None, clip: str) -> set[str]:
    """Write small files at these paths, and an unfinished write beside each. Tables name the person and the clip."""
    for name in paths.format(id=person, clip=clip, c2=clip[:2]).split():
        file = run / name
        file.parent.mkdir(parents=True, exist_ok=True)
        row = {"identity_id": person, "clip_id": clip, "method": "sft" if person else "base"}
        if name.endswith(".parquet"):
            pq.write_table(pa.Table.from_pylist([row]), file)
        else:
            file.write_text("{}")
        file.with_name(f".{file.name}.1f3a.partial").write_bytes(file.read_bytes())
    return set(storage.list_relative(run))


@pytest.mark.parametrize("version", LAYOUTS)
def test_a_released_layout_is_declared_and_one_person_is_deleted_from_it(version: str, tmp_path: Path) -> None:
    write_paths(tmp_path, SHARED, None, "0" * 32)
    write_paths(tmp_path, LAYOUTS[version], "ada-2", "b" * 32)
    write_paths(tmp_path, LAYOUTS[version], "2-ada", "c" * 32)
    others = read_files(tmp_path)
    assert layout.undeclared(write_paths(tmp_path, LAYOUTS[version], "Ada", "a" * 32)) == []

    sweep.delete(str(tmp_path), "ada")

    notes = ("erased/", "consent/", "lock/")
    left = {name: data for name, data in read_files(tmp_path).items() if not name.startswith(notes)}
    assert left == others


@pytest.mark.parametrize(
    "name",
    ["faces/ada.parquet", "notes.json", "ledger/ada.json", "pairs/ada.losers.parquet", "clips/ab/ada.mp4"],
)
def test_a_new_kind_of_file_is_undeclared(name: str) -> None:
    assert layout.undeclared([name, "run.json"]) == [name]


def test_a_file_whose_rows_are_deleted_declares_their_column_and_no_other_file_does() -> None:
    for kind in (*layout.RUN_FILES, *layout.EVALUATION_FILES):
        assert bool(kind.people) == (kind.deletion in (layout.Deletion.ROWS, layout.Deletion.CONSENT)), kind.pattern
        has_owner = "{person}" in kind.pattern or "{clip}" in kind.pattern
        assert has_owner == (kind.deletion is layout.Deletion.FILE), kind.pattern


def test_an_unfinished_write_of_a_shared_table_goes_if_it_may_name_the_person(tmp_path: Path) -> None:
    (tmp_path / ".sent.jsonl.0a.partial").write_text(json.dumps({"id": "ada"}) + '\n{"id": "bru')
    (tmp_path / ".sent.jsonl.0b.partial").write_text(json.dumps({"id": "bruno"}) + "\n")
    (tmp_path / ".rejected.parquet.0c.partial").write_bytes(b"PAR1 ada")
    (tmp_path / "consent" / "first-grants").mkdir(parents=True)
    (tmp_path / "consent" / "first-grants" / ".0d.jsonl.0d.partial").write_text(json.dumps({"identity_id": "ada"}))
    sweep.delete(str(tmp_path), "ada")
    assert [file.name for file in tmp_path.rglob(".*")] == [".sent.jsonl.0b.partial"]


def test_every_kind_says_what_a_backup_a_move_and_a_successor_do_with_it() -> None:
    assert [kind.pattern for kind in layout.RUN_FILES if kind.transfer is None] == []
    assert [
        kind.pattern for kind in layout.RUN_FILES if kind.transfer.backup is Action.MERGE
    ] == []  # Nothing reads it.
