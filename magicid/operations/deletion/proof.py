"""Verify a deletion by searching the name and content of every remaining file of a run for the deleted person.

The search changes nothing. It examines all files, not only those that `magicid.runs.layout` declares, so it also finds
data that the deletion does not know about. It reads Parquet, JSON and text files completely. For safetensors files it
reads the header, and for images and videos it checks only the file name.
"""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import dataclass, field

from magicid import storage
from magicid.errors import StorageError
from magicid.operations.deletion.search import files, mentions, names_in_path, refers_to_person, row_of
from magicid.operations.deletion.traces import HEX
from magicid.runs import _links, deletions, layout
from magicid.runs.directory import Run
from magicid.runs.tombstones import TOMBSTONES
from magicid.utils._threads import in_parallel
from magicid.videos._delivery import records

_TEXT_SUFFIXES = (".html", ".txt", ".md", ".log", ".csv")
_HEADER_BYTES = 1 << 16
# These files are written before any person is read, so a word in them that equals an id is a coincidence.
_SETTINGS_FILES = frozenset({"recipe.toml", "run.json", "reward_models.json", "prompts.parquet"})


@dataclass(frozen=True)
class Proof:
    """The result of searching a run for a deleted person.

    Attributes:
        scanned: Maps each method of examination, such as "JSON" or "names alone", to the number of files.
        found: The path of each file that still refers to the person, and the reason why it is reported.
    """

    scanned: Counter[str] = field(default_factory=Counter)
    found: list[tuple[str, str]] = field(default_factory=list)


def scan(location: str, identity_id: str, marks: set[str]) -> Proof:
    """Search every file of a run for a person.

    Args:
        marks: The hashes of the person's clips, pairs and adapters (`sweep.traces_of`).

    Raises:
        StorageError: The run cannot be listed.
    """
    run = Run(location)
    proof = Proof()

    def examine(name: str) -> tuple[str, bool, str]:
        try:
            return (*_examine(run, name, identity_id, marks), "its content")
        except (StorageError, ValueError) as error:
            return "", run.has(name), f"it cannot be read: {error}"  # It may have been removed in the meantime.

    names = files(run)
    for name, (method, names_person, reason) in zip(names, in_parallel(examine, names)):
        if names_in_path(name, identity_id, marks):
            proof.found.append((name, "its name"))
        if names_person:
            proof.found.append((name, reason))
        if method:
            proof.scanned[method] += 1
    return proof


def _examine(run: Run, name: str, identity_id: str, marks: set[str]) -> tuple[str, bool]:
    """Search the content of one file for a person, and return (examination method, whether the person was found).

    `marks` are the hashes of the person's clips, preference pairs and adapters.
    """
    location = run.path(name)
    # These hold the marks or the id on purpose, or the name of a tenant or destination, which may contain the id.
    if name.startswith((f"{TOMBSTONES}/", f"{deletions.FOLDER}/", "taken-down/", f"{records.FOLDER}/")):
        return "names alone", False
    if name == _links.FILE:  # The location of a run may contain the id too.
        return "names alone", False
    if name in _SETTINGS_FILES:
        data = storage.read_bytes(location)
        return "read", not marks.isdisjoint(HEX.findall(data.decode(errors="replace")))
    if name.endswith(".parquet"):
        return "tables", any(row_of(name, row, identity_id, marks) for row in storage.iter_table(location))
    if name.endswith((".json", ".jsonl")):
        text = storage.read_bytes(location).decode()
        values = [json.loads(line) for line in text.split("\n") if line] if name.endswith("l") else [json.loads(text)]
        return "JSON", any(row_of(name, value, identity_id, marks) for value in values)
    if name.endswith(_TEXT_SUFFIXES):
        text = storage.read_bytes(location).decode(errors="replace")
        return "texts", mentions(text, identity_id) or not marks.isdisjoint(HEX.findall(text))
    if name.endswith(".safetensors"):
        return "safetensors headers", refers_to_person(
            _header(location), identity_id, marks, in_keys=not layout.match(name)
        )
    return "names alone", False


def _header(location: str) -> list[object]:
    """Return the tensor names and the metadata values of a safetensors file, parsing the values that are JSON."""
    data = storage.read_bytes(location, _HEADER_BYTES)
    length = int.from_bytes(data[:8], "little")
    if 8 + length > storage.file_size(location):
        raise ValueError("not a whole safetensors file")
    if len(data) < 8 + length:
        data = storage.read_bytes(location, 8 + length)
    content: dict[str, object] = json.loads(data[8 : 8 + length])
    metadata = content.pop("__metadata__", {})
    values: list[object] = list(content)
    for value in metadata.values() if isinstance(metadata, dict) else ():
        try:
            values.append(json.loads(value))
        except ValueError:
            values.append(value)
    return values
