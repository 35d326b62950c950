"""Declare every kind of file in a run directory, and which path component or column identifies its people.

Deletion (`magicid.operations.erasure`) uses only this declaration. It covers the runs of all released versions. To
store a new kind of file, add it to `RUN_FILES`: the tests fail when a job writes a file that `undeclared` returns.

Patterns are relative to the run and use these placeholders:

    {person}    An identity id. The file belongs to that person.
    {clip}      A clip id. The file belongs to the person whose own files refer to that clip (`StoredFile.hashes`).
    {stage}     The name of a clip stage, such as `ScoreMotion`.
    *           Any text within one path component.
    **          Any text, including slashes.

`serve.records.personal_data` is the same declaration for the endpoint's database.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from enum import Enum
from functools import cached_property
from typing import Any

from magicid import ids

PEOPLE_SEPARATOR = "+"  # A clip of several people has the id `ada+bruno`.
ID_PATTERN = "[A-Za-z0-9][A-Za-z0-9_-]*"

_PLACEHOLDERS = {
    "{person}": f"(?P<person>{ID_PATTERN})",
    "{clip}": "(?P<clip>[0-9a-f]{24,})",
    "{stage}": "[A-Z][A-Za-z]*",
    "**/": "(?:.+/)?",
    "**": ".+",
    "*": "[^/]*",
}
_PLACEHOLDER = re.compile(f"({'|'.join(map(re.escape, _PLACEHOLDERS))})")
_PARTIAL = re.compile(r"(?P<folder>.*/)?\.(?P<name>[^/]+)\.[0-9a-f]+\.partial")


class Deletion(Enum):
    """What the deletion of one person does to a kind of file."""

    FILE = "Remove the file if its path names the person or one of their clips."
    ROWS = "Remove the rows that name the person."
    SUMMARY = "Remove the file, which shows everyone and can be rebuilt."
    CONSENT = "Let `consent.forget` remove the person's rows, because it keeps a withdrawal in force."
    KEEP = "Keep the file, which names no person."


@dataclass(frozen=True)
class Column:
    """A column that identifies the people of a row.

    Attributes:
        name: The column's name.
        holds_clip: Whether its values are clip ids. Otherwise they are identity ids, joined by `PEOPLE_SEPARATOR`.
        kinds: If given, the column identifies people only in rows whose column `kind` has one of these values.
    """

    name: str
    holds_clip: bool = False
    kinds: tuple[str, ...] = ()

    def names(self, row: Mapping[str, Any], identity_id: str, clip_ids: Collection[str]) -> bool:
        """Return whether this column of a row names the person or one of their clips."""
        value = row.get(self.name)
        if value is None or (self.kinds and row.get("kind") not in self.kinds):
            return False
        return str(value) in clip_ids if self.holds_clip else ids.key(identity_id) in people_of(str(value))


@dataclass(frozen=True)
class StoredFile:
    """One kind of stored file.

    Attributes:
        pattern: Its path, with the placeholders of this module.
        deletion: What the deletion of a person does to it.
        people: For `Deletion.ROWS` and `CONSENT`, the columns that identify people. A JSON file counts as one row.
        hashes: For a person's own file, the columns that hold the hashes of their clips, pairs and adapters. Rows
            whose `method` is `base` describe shared clips of the base model and do not count.
        required: Columns that a row must have. They tell magicid's tables from other files of the same pattern.
        video: The column that holds the path of a row's video, which is removed with the row.
        video_beside: Whether that path is relative to the table's folder. Otherwise it is relative to the run.
    """

    pattern: str
    deletion: Deletion
    people: tuple[Column, ...] = ()
    hashes: tuple[str, ...] = ()
    required: tuple[str, ...] = ()
    video: str = ""
    video_beside: bool = False

    @cached_property
    def regex(self) -> re.Pattern[str]:
        """The pattern as a regular expression, with the groups `person` and `clip` where it has them."""
        return re.compile(
            "".join(_PLACEHOLDERS.get(part, re.escape(part)) for part in _PLACEHOLDER.split(self.pattern))
        )

    @property
    def top(self) -> str:
        """The first component of the pattern: a folder of the run, or a file directly in it."""
        return self.pattern.partition("/")[0]

    def describes(self, row: Mapping[str, Any]) -> bool:
        """Return whether a row has the `required` columns."""
        return all(name in row for name in self.required)

    def row_names(self, row: Mapping[str, Any], identity_id: str, clip_ids: Collection[str] = ()) -> bool:
        """Return whether a row of such a file belongs to the person, alone or together with others."""
        return self.describes(row) and any(column.names(row, identity_id, clip_ids) for column in self.people)


_IDENTITY_ID = (Column("identity_id"),)
_CLIP_HASHES = ("clip_id", "video_sha256", "latents_sha256", "adapter_sha256")
_METRIC_COLUMNS = ("clip_id", "method", "face_sim")

REJECTED = StoredFile(
    "rejected.parquet",
    Deletion.ROWS,
    people=(
        Column("name", kinds=("identity", "photo", "adapter", "evaluation", "pair")),
        Column("name", holds_clip=True, kinds=("clip",)),
    ),
)

RUN_FILES = (
    # The run itself.
    StoredFile("recipe.toml", Deletion.KEEP),
    StoredFile("run.json", Deletion.KEEP),
    StoredFile("prompts.parquet", Deletion.KEEP),
    StoredFile(".magicid-write-probe-*", Deletion.KEEP),
    StoredFile("driver/lease-*.json", Deletion.KEEP),
    StoredFile("driver/beat-*.json", Deletion.KEEP),
    StoredFile("ray_train/**", Deletion.KEEP),  # Ray Train's own state. Checkpoints are under `training/`.
    # The manifest and the photos that `magicid submit` sent, and the checked copies of the photos.
    StoredFile("sent.jsonl", Deletion.ROWS, people=(Column("id"),)),
    StoredFile("sent/{person}/**", Deletion.FILE),
    StoredFile("identities/{person}/**", Deletion.FILE),
    # Clips, their latents and text embeddings. Those of the base model and of the run's prompts belong to no person,
    # and only those are copied to `fleet.shared_clips`.
    StoredFile("clips/*/{clip}.mp4", Deletion.FILE),
    StoredFile("clips/*/{clip}.safetensors", Deletion.FILE),
    StoredFile("clips/*/{clip}-still.safetensors", Deletion.FILE),
    StoredFile("text/{clip}.safetensors", Deletion.FILE),
    # Rewards, pairs and metrics.
    StoredFile("scored/_shared/*.parquet", Deletion.KEEP),
    StoredFile("scored/{person}/*.parquet", Deletion.FILE, hashes=_CLIP_HASHES),
    StoredFile("made/*.parquet", Deletion.ROWS, people=_IDENTITY_ID),
    StoredFile("rewards/{person}.parquet", Deletion.FILE),
    StoredFile("pairs/{person}.parquet", Deletion.FILE, hashes=("pair_id",)),
    StoredFile("pairs/{person}.rejected.parquet", Deletion.FILE),
    StoredFile("pairs/{person}.faces.parquet", Deletion.FILE, hashes=("clip_id",)),
    StoredFile("evaluation/{person}/*.parquet", Deletion.FILE, hashes=_CLIP_HASHES),
    StoredFile("curve/{person}/*.parquet", Deletion.FILE, hashes=_CLIP_HASHES),
    # Training and published adapters.
    StoredFile("training/{person}/**", Deletion.FILE),
    StoredFile("adapters/{person}/*/manifest.json", Deletion.FILE, hashes=("sha256", "version")),
    StoredFile("adapters/{person}/**", Deletion.FILE),
    # Progress, commands and attempt counters.
    StoredFile("ledger/snapshot-*.parquet", Deletion.ROWS, people=_IDENTITY_ID),
    StoredFile("ledger/events-*.jsonl", Deletion.ROWS, people=_IDENTITY_ID),
    StoredFile("commands/*.json", Deletion.ROWS, people=_IDENTITY_ID),
    StoredFile("attempts/*/{clip}.json", Deletion.FILE),
    StoredFile("attempts/*/identity-{person}.json", Deletion.FILE),  # Written by earlier versions.
    StoredFile("attempts/*/PhotoChecker-{person}-photos.json", Deletion.FILE),
    StoredFile("attempts/*/{stage}-_shared-*.json", Deletion.KEEP),
    StoredFile("attempts/*/{stage}-{person}-{clip}.json", Deletion.FILE),
    # Summaries.
    REJECTED,
    StoredFile("report.html", Deletion.SUMMARY),
    # Permission. A tombstone holds hashes instead of the id.
    StoredFile("consent/events/*/*.json", Deletion.CONSENT, people=_IDENTITY_ID),
    StoredFile("consent/first-grants/*.jsonl", Deletion.CONSENT, people=_IDENTITY_ID),
    StoredFile("consent/*.jsonl", Deletion.CONSENT, people=_IDENTITY_ID),  # Written by earlier versions.
    StoredFile("erased/*.json", Deletion.KEEP),
)
"""What jobs and commands write into a run. The first matching pattern applies."""

EVALUATION_FILES = (
    StoredFile(
        "**/clips.jsonl", Deletion.ROWS, (Column("identity"),), required=("file",), video="file", video_beside=True
    ),
    StoredFile("**/*.parquet", Deletion.ROWS, _IDENTITY_ID, required=_METRIC_COLUMNS, video="video_uri"),
    StoredFile("**/*.jsonl", Deletion.ROWS, _IDENTITY_ID, required=_METRIC_COLUMNS, video="video_uri"),
)
"""What `magicid evaluate` and the laboratory write into a folder of the user's choice, which may be inside a run."""

EVALUATION_FOLDERS = ("evaluation", "curve")
"""Folders of the run where `magicid results` finds metric rows, so users may add `EVALUATION_FILES` there too."""

PERSONAL_FOLDERS = frozenset(file.top for file in RUN_FILES if file.pattern.startswith(f"{file.top}/{{person}}"))
"""Folders in which each entry belongs to one person, as `<id>/...` or `<id>.<extension>`."""

_BY_TOP = {top: [file for file in RUN_FILES if file.top == top] for top in {file.top for file in RUN_FILES}}
_DIRECTLY_IN_THE_RUN = [file for file in RUN_FILES if "/" not in file.pattern]


@dataclass(frozen=True)
class Match:
    """A path that the declaration covers.

    Attributes:
        kind: Its declaration.
        person: The identity id in the path; empty if it has none.
        clip: The clip id in the path; empty if it has none.
        is_partial: Whether it is the temporary file of an unfinished write.
    """

    kind: StoredFile
    person: str = ""
    clip: str = ""
    is_partial: bool = False

    def belongs_to(self, identity_id: str, clip_ids: Collection[str]) -> bool:
        """Return whether the path names the person or, if it names no person, one of their clips."""
        return ids.key(self.person) == ids.key(identity_id) if self.person else self.clip in clip_ids


def match(name: str, among: Iterable[StoredFile] | None = None) -> Match | None:
    """Find the declaration of a file. The temporary file of an unfinished write counts as the file itself.

    Args:
        name: The file's path relative to the run.
        among: The declarations to try; by default `RUN_FILES`.
    """
    partial = _PARTIAL.fullmatch(name)
    path = f"{partial['folder'] or ''}{partial['name']}" if partial else name
    if among is None:
        among = declared_in(path.partition("/")[0]) if "/" in path else _DIRECTLY_IN_THE_RUN
    for kind in among:
        if found := kind.regex.fullmatch(path):
            return Match(kind, **found.groupdict(), is_partial=partial is not None)
    return None


def declared_in(folder: str) -> list[StoredFile]:
    """Return the declarations below one top-level folder of a run; [] for a folder that no job writes."""
    return _BY_TOP.get(folder, [])


def undeclared(names: Iterable[str]) -> list[str]:
    """Return those paths, relative to a run, that `RUN_FILES` does not cover."""
    return [name for name in names if match(name) is None]


def person_of_entry(name: str) -> str:
    """Return the identity id of an entry of a personal folder: `ada`, `ada.parquet` or `.ada.parquet.1f.partial`."""
    return name.lstrip(".").partition(".")[0]


def people_of(value: str) -> list[str]:
    """Return the comparison keys (`ids.key`) of the people whom an identity column names."""
    return ids.key(value).split(PEOPLE_SEPARATOR)
