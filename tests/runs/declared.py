"""Check the output of a real job against the declaration in `magicid.runs.layout`."""

from __future__ import annotations

import io
import re
import shutil
from pathlib import Path

import pyarrow.parquet as pq

from magicid import storage
from magicid.operations.deletion import sweep
from magicid.operations.deletion.proof import scan
from magicid.runs import layout
from magicid.runs.directory import Run


def read_files(run: str | Path) -> dict[str, bytes]:
    """Read every file of a local run."""
    return {name: Path(run, name).read_bytes() for name in storage.list_relative(run)}


def check_declared(run: Path, scratch: Path, person: str, other: str) -> None:
    """Assert that every file of a run is declared, and that the declaration is right.

    The second part deletes `person` from a copy in `scratch`. It then searches the copy without the declaration, so
    `person` and `other` must be ids that are no common words.
    """
    before = read_files(run)
    assert layout.undeclared(before) == [], "declare these files in magicid/runs/layout.py"

    copy = Run(str(shutil.copytree(run, scratch / "deleted")))
    marks = sweep.traces_of(copy, person)
    sweep.delete(copy.location, person)
    assert scan(copy.location, person, marks).found == []

    after = read_files(copy.location)
    texts = {name: _as_text(name, data) for name, data in after.items() if not name.startswith("erased/")}
    assert [name for name, text in texts.items() if re.search(rf"\b{person}\b", f"{name} {text}")] == []
    assert [name for name in before if other in re.split(r"[/.]", name) and after.get(name) != before[name]] == []

    remaining = " ".join(texts.values())
    clips = {Path(name).name[:32] for name in after if name.startswith(("clips/", "personal/"))}
    assert {clip for clip in clips if clip not in remaining} == set(), "clips that no remaining table names are left"
    referenced = set(re.findall(r"(?:clips/\w\w|text|personal/[\w-]+)/[\w-]+\.\w+", remaining))
    assert (referenced & before.keys()) - after.keys() == set(), "clips that remaining tables name were removed"


def _as_text(name: str, data: bytes) -> str:
    if name.endswith(".parquet"):
        return str(pq.ParquetFile(io.BytesIO(data)).read().to_pylist())
    return data.decode() if name.endswith((".json", ".jsonl", ".html", ".toml")) else ""
