"""Declare every kind of file in a run directory, and how to tell which people's data each file holds.

Deleting a person (`magicid.operations.deletion.sweep`) relies only on these declarations, which cover runs written by
every released version of magicid. To store a new kind of file, add it to `RUN_FILES`: the tests fail if a job writes a
file that matches no declaration. Backups and `magicid migrate` choose their files from the same declarations.

Patterns are relative to the run and use these placeholders:

    {person}    An identity id. The file belongs to that person.
    {clip}      A clip id. The file belongs to the person whose own files refer to that clip (`StoredFile.hashes`).
    {stage}     The name of a clip stage, such as `ScoreMotion`.
    *           Any text within one path component.
    **          Any text, including slashes.

`serve.records.deletion.personal_data` serves the same purpose for the endpoint's database.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from functools import cached_property
from typing import Any

from magicid.runs import _transfer
from magicid.utils import ids

PEOPLE_SEPARATOR = "+"  # A clip of several people has the id `ada+bruno`.
ID_PATTERN = "[A-Za-z0-9][A-Za-z0-9_-]*"
ENROLLED = "_enrolled"  # The subfolder for enrolled people in the evaluation and table folders. It is no valid id.
TABLES_MIGRATED = f"pairs/{ENROLLED}/migrated.json"  # Marks a run without the unfinished tables of earlier versions.

_PLACEHOLDERS = {
    "{person}": f"(?P<person>{ID_PATTERN})",
    "{clip}": "(?P<clip>[0-9a-f]{24,})",
    "{stage}": "[A-Z][A-Za-z0-9]*",
    "**/": "(?:.+/)?",
    "**": ".+",
    "*": "[^/]*",
}
_PLACEHOLDER = re.compile(f"({'|'.join(map(re.escape, _PLACEHOLDERS))})")
_ENTRY = re.compile(r".*\{person\}[^/]*")  # A pattern up to the end of the component that names the person.
_PARTIAL = re.compile(r"(?P<folder>.*/)?\.(?P<name>[^/]+)\.[0-9a-f]+\.partial")


class Deletion(Enum):
    """What the deletion of one person does to a kind of file."""

    FILE = "Remove the file if its path names the person or one of their clips."
    ROWS = "Remove the rows that name the person."
    SUMMARY = "Remove the file, which shows everyone and can be rebuilt."
    CONSENT = "Let `consent.forget` remove the person's rows, because it keeps a withdrawal in force."
    REQUEST = "Remove the file last, which completes the deletion (`magicid.runs.deletions`)."
    KEEP = "Keep the file, which names no person."


@dataclass(frozen=True)
class Column:
    """A table column that says which people a row belongs to.

    Attributes:
        name: The column's name.
        holds_clip: Whether its values are clip ids. Otherwise they are identity ids, joined by `PEOPLE_SEPARATOR`.
        kinds: If given, the column identifies people only in rows whose column `kind` has one of these values.
    """

    name: str
    holds_clip: bool = False
    kinds: tuple[str, ...] = ()

    def names(self, row: Mapping[str, Any], identity_id: str, clip_ids: Collection[str]) -> bool:
        """Return whether this column of a row holds the person's id or, for a clip column, one of `clip_ids`."""
        value = row.get(self.name)
        if value is None or (self.kinds and row.get("kind") not in self.kinds):
            return False
        return str(value) in clip_ids if self.holds_clip else ids.key(identity_id) in people_of(str(value))


@dataclass(frozen=True)
class StoredFile:
    """The declaration of one kind of file in a run directory: its path, and how a person's data is deleted from it.

    Attributes:
        pattern: The file's run-relative path, with placeholders such as `{person}` (see the module docstring).
        deletion: What the deletion of a person does to it.
        people: For `Deletion.ROWS` and `CONSENT`, the columns that identify people. A JSON file counts as one row.
        hashes: For a person's own file, the columns that hold the hashes of their clips, pairs and adapters. Rows
            whose `method` is `base` describe shared clips of the base model and do not count.
        required: Columns that a row must have. They distinguish magicid's tables from other files that match the
            pattern.
        video: The column that holds the path of a row's video, which is removed with the row.
        video_beside: Whether that path is relative to the table's folder. Otherwise it is relative to the run.
        transfer: What a backup, a move and a successor do with it. Every entry of `RUN_FILES` must have one.
    """

    pattern: str
    deletion: Deletion
    people: tuple[Column, ...] = ()
    hashes: tuple[str, ...] = ()
    required: tuple[str, ...] = ()
    video: str = ""
    video_beside: bool = False
    transfer: _transfer.Transfer | None = field(default=None, repr=False, compare=False)

    @cached_property
    def regex(self) -> re.Pattern[str]:
        """The path pattern as a regular expression. `{person}` and `{clip}` become named groups."""
        return re.compile(
            "".join(_PLACEHOLDERS.get(part, re.escape(part)) for part in _PLACEHOLDER.split(self.pattern))
        )

    @property
    def top(self) -> str:
        """The first component of the pattern: a folder of the run, or a file directly in it."""
        return self.pattern.partition("/")[0]

    def describes(self, row: Mapping[str, Any]) -> bool:
        """Return whether a row has all columns in `required`, which identify it as a row of this kind of file."""
        return all(name in row for name in self.required)

    def row_names(self, row: Mapping[str, Any], identity_id: str, clip_ids: Collection[str] = ()) -> bool:
        """Return whether a row of this kind of file belongs to the person, even if it also belongs to others."""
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
    transfer=_transfer.WORK,
)

RUN_FILES = (
    # The run itself.
    StoredFile("recipe.toml", Deletion.KEEP, transfer=_transfer.SERVED),
    StoredFile("run.json", Deletion.KEEP, transfer=_transfer.SERVED),
    StoredFile("memory.json", Deletion.KEEP, transfer=_transfer.WORK),
    StoredFile("approval.json", Deletion.KEEP, transfer=_transfer.SERVED),
    StoredFile("reward_models.json", Deletion.KEEP, transfer=_transfer.WORK),
    StoredFile("prompts.parquet", Deletion.KEEP, transfer=_transfer.SERVED),
    StoredFile("variants/*.toml", Deletion.KEEP, transfer=_transfer.WORK),  # The recipes of a pilot's variants.
    # Recipe files from `magicid submit`.
    StoredFile("sent_recipes/*/recipe.toml", Deletion.KEEP, transfer=_transfer.WORK),
    # A prompt file from `magicid submit`, until its job has read it.
    StoredFile("sent_prompts/*", Deletion.KEEP, transfer=_transfer.REQUEST),
    StoredFile(".magicid-write-probe-*", Deletion.KEEP, transfer=_transfer.LOCAL),
    # Empty files with which nodes prove that they share the run.
    StoredFile(".magicid-nodes/**", Deletion.KEEP, transfer=_transfer.LOCAL),
    StoredFile("driver/stopped-by-node", Deletion.KEEP, transfer=_transfer.LOCAL),
    StoredFile("driver/lease-*.json", Deletion.KEEP, transfer=_transfer.LOCAL),
    StoredFile("driver/beat-*.json", Deletion.KEEP, transfer=_transfer.LOCAL),
    StoredFile("driver/wanted.json", Deletion.KEEP, transfer=_transfer.LOCAL),
    StoredFile("lock/*.json", Deletion.KEEP, transfer=_transfer.LOCAL),
    # Ray Train's own state. Checkpoints are under `training/`.
    StoredFile("ray_train/**", Deletion.KEEP, transfer=_transfer.LOCAL),
    # The manifest and the photos that `magicid submit` sent, and the checked copies of the photos, with masks.
    StoredFile("sent.jsonl", Deletion.ROWS, people=(Column("id"),), transfer=_transfer.TRAINING_INPUT),
    StoredFile(
        "sent-*.jsonl", Deletion.ROWS, people=(Column("id"),), transfer=_transfer.TRAINING_INPUT
    ),  # Further manifests.
    StoredFile("sent-origins.json", Deletion.KEEP, transfer=_transfer.WORK),  # Hashes of the manifests' own paths.
    StoredFile("sent/{person}/**", Deletion.FILE, transfer=_transfer.TRAINING_INPUT),
    StoredFile("identities/{person}/**", Deletion.FILE, transfer=_transfer.SERVED),
    # The photos and manifest rows of people who were enrolled through the endpoint.
    # A verifier's selfie, which is never trained on.
    StoredFile("uploads/{person}/*.selfie", Deletion.FILE, transfer=_transfer.INPUT),
    StoredFile("uploads/{person}/*", Deletion.FILE, transfer=_transfer.INPUT),
    StoredFile("queue/{person}.json", Deletion.FILE, transfer=_transfer.REQUEST),
    StoredFile("queue/{person}.retrain", Deletion.FILE, transfer=_transfer.REQUEST),  # A request of `magicid retrain`.
    # A person's clips, with their latents and the text embeddings of their captions.
    StoredFile("personal/{person}/{clip}*", Deletion.FILE, transfer=_transfer.WORK),
    # The base model's clips and the embeddings of the run's prompts, which belong to no person. Only these are copied
    # to `fleet.shared_clips`. Earlier versions stored people's clips and captions here too
    # (`magicid.operations.deletion.traces`).
    StoredFile("clips/*/{clip}.mp4", Deletion.FILE, transfer=_transfer.WORK),
    StoredFile("clips/*/{clip}.safetensors", Deletion.FILE, transfer=_transfer.WORK),
    StoredFile("clips/*/{clip}-still.safetensors", Deletion.FILE, transfer=_transfer.WORK),
    StoredFile("text/{clip}.safetensors", Deletion.FILE, transfer=_transfer.WORK),
    # Rewards, pairs and metrics.
    StoredFile("scored/_shared/*.parquet", Deletion.KEEP, transfer=_transfer.WORK),
    StoredFile("scored/{person}/*.parquet", Deletion.FILE, hashes=_CLIP_HASHES, transfer=_transfer.WORK),
    StoredFile("made/*.parquet", Deletion.ROWS, people=_IDENTITY_ID, transfer=_transfer.WORK),
    # The base model's motion in fast and standard mode, which an endpoint's verdicts need.
    StoredFile("modes/*.parquet", Deletion.KEEP, transfer=_transfer.SERVED),
    StoredFile("rewards/{person}.parquet", Deletion.FILE, transfer=_transfer.WORK),
    StoredFile("pairs/{person}.parquet", Deletion.FILE, hashes=("pair_id",), transfer=_transfer.WORK),
    StoredFile("pairs/{person}.rejected.parquet", Deletion.FILE, transfer=_transfer.WORK),
    StoredFile("pairs/{person}.faces.parquet", Deletion.FILE, hashes=("clip_id",), transfer=_transfer.WORK),
    # Unfinished writes; see `staging_folder`.
    StoredFile(f"rewards/{ENROLLED}/{{person}}/*", Deletion.FILE, transfer=_transfer.WORK),
    StoredFile(f"pairs/{ENROLLED}/{{person}}/*", Deletion.FILE, transfer=_transfer.WORK),
    StoredFile(TABLES_MIGRATED, Deletion.KEEP, transfer=_transfer.WORK),
    StoredFile("evaluation/{person}/*.parquet", Deletion.FILE, hashes=_CLIP_HASHES, transfer=_transfer.WORK),
    StoredFile("curve/{person}/*.parquet", Deletion.FILE, hashes=_CLIP_HASHES, transfer=_transfer.WORK),
    StoredFile(
        f"evaluation/{ENROLLED}/{{person}}/*.parquet", Deletion.FILE, hashes=_CLIP_HASHES, transfer=_transfer.WORK
    ),
    StoredFile(f"curve/{ENROLLED}/{{person}}/*.parquet", Deletion.FILE, hashes=_CLIP_HASHES, transfer=_transfer.WORK),
    # Training and published adapters.
    StoredFile("training/{person}/sft/pytorch_lora_weights.*", Deletion.FILE, transfer=_transfer.TRAINING_INPUT),
    StoredFile("training/{person}/**", Deletion.FILE, transfer=_transfer.WORK),
    StoredFile(
        "adapters/{person}/*/manifest.json", Deletion.FILE, hashes=("sha256", "version"), transfer=_transfer.SERVED
    ),
    StoredFile("adapters/{person}/decision-*.json", Deletion.FILE, transfer=_transfer.DECISION),
    StoredFile("adapters/{person}/**", Deletion.FILE, transfer=_transfer.SERVED),
    # Compact copies of each version's test clips, with their moderation results. They can be rebuilt.
    StoredFile("review/{person}/**", Deletion.FILE, transfer=_transfer.WORK),
    # Empty marks of the versions that reviewers have open.
    StoredFile("reservations/*", Deletion.KEEP, transfer=_transfer.LOCAL),
    # Progress, commands and attempt counters. A backup and a move write their own ledger from its records.
    StoredFile("ledger/snapshot-*.parquet", Deletion.ROWS, people=_IDENTITY_ID, transfer=_transfer.LOCAL),
    StoredFile("ledger/events-*.jsonl", Deletion.ROWS, people=_IDENTITY_ID, transfer=_transfer.LOCAL),
    StoredFile("commands/*.json", Deletion.ROWS, people=_IDENTITY_ID, transfer=_transfer.REQUEST),
    StoredFile("attempts/*/{clip}.json", Deletion.FILE, transfer=_transfer.REQUEST),
    # Written by earlier versions.
    StoredFile("attempts/*/identity-{person}.json", Deletion.FILE, transfer=_transfer.REQUEST),
    StoredFile("attempts/*/PhotoChecker-{person}-photos.json", Deletion.FILE, transfer=_transfer.REQUEST),
    StoredFile("attempts/*/{stage}-_shared-*.json", Deletion.KEEP, transfer=_transfer.REQUEST),
    StoredFile("attempts/*/{stage}-{person}-{clip}.json", Deletion.FILE, transfer=_transfer.REQUEST),
    # Empty marks of the items that have failed, named by a hash.
    StoredFile("failures/*.json", Deletion.KEEP, transfer=_transfer.REQUEST),
    # Named by a hash of the id. The endpoint removes it.
    StoredFile("charges/*.json", Deletion.KEEP, transfer=_transfer.REQUEST),
    # The destinations of batches, under a hash of the id. `magicid.videos._delivery.removal` removes those that it
    # cleared.
    StoredFile("destinations/*/*.json", Deletion.KEEP, transfer=_transfer.SHARED_RECORD),
    # The files of `magicid migrate`: its links, its lease, hashes of the verified copies, and a successor's inputs.
    StoredFile("migration.json", Deletion.KEEP, transfer=_transfer.MIGRATION),
    StoredFile("migration/*.json", Deletion.KEEP, transfer=_transfer.LOCAL),
    StoredFile("migration/verified-*", Deletion.KEEP, transfer=_transfer.LOCAL),
    StoredFile("migrated.jsonl", Deletion.ROWS, people=(Column("id"),), transfer=_transfer.TRAINING_INPUT),
    StoredFile("migrated/{person}/*", Deletion.FILE, transfer=_transfer.TRAINING_INPUT),
    StoredFile("inherited/{person}/*", Deletion.FILE, transfer=_transfer.SERVED),
    # Summaries.
    REJECTED,
    StoredFile("report.html", Deletion.SUMMARY, transfer=_transfer.WORK),
    StoredFile("comparison.html", Deletion.SUMMARY, transfer=_transfer.WORK),
    StoredFile("comparison.json", Deletion.SUMMARY, transfer=_transfer.WORK),
    # The tables of submitted batches, while their jobs run.
    StoredFile("sent_tables/**", Deletion.SUMMARY, transfer=_transfer.LOCAL),
    # Permission. A tombstone holds hashes instead of the id.
    StoredFile("consent/events/*/*.json", Deletion.CONSENT, people=_IDENTITY_ID, transfer=_transfer.DENIAL),
    StoredFile("consent/blocks/*/*.json", Deletion.CONSENT, people=_IDENTITY_ID, transfer=_transfer.DENIAL),
    StoredFile("consent/first-grants/*.jsonl", Deletion.CONSENT, people=_IDENTITY_ID, transfer=_transfer.CONSENT_TABLE),
    # Written by earlier versions.
    StoredFile("consent/*.jsonl", Deletion.CONSENT, people=_IDENTITY_ID, transfer=_transfer.CONSENT_TABLE),
    StoredFile("erased/*.json", Deletion.KEEP, transfer=_transfer.DENIAL),
    # Records of deleted photos and videos, which hold only hashes.
    StoredFile("taken-down/*/*", Deletion.KEEP, transfer=_transfer.DENIAL),
    StoredFile("deleting/*.json", Deletion.REQUEST, transfer=_transfer.DENIAL),
)
"""Every kind of file that jobs and commands write into a run. The first matching pattern applies."""

EVALUATION_FILES = (
    StoredFile(
        "**/clips.jsonl", Deletion.ROWS, (Column("identity"),), required=("file",), video="file", video_beside=True
    ),
    StoredFile("**/*.parquet", Deletion.ROWS, _IDENTITY_ID, required=_METRIC_COLUMNS, video="video_uri"),
    StoredFile("**/*.jsonl", Deletion.ROWS, _IDENTITY_ID, required=_METRIC_COLUMNS, video="video_uri"),
)
"""The files that `magicid evaluate` and the experiment scripts write to a user's folder, which may be inside a run."""

EVALUATION_FOLDERS = ("evaluation", "curve")
"""The folders of a run from which `magicid results` reads metrics. Users may add their own evaluation files there."""

TABLE_FOLDERS = ("pairs", "rewards")
"""The folders that hold every person's tables side by side, without a subfolder for each person."""

PERSONAL_FOLDERS = frozenset(file.top for file in RUN_FILES if file.pattern.startswith(f"{file.top}/{{person}}"))
"""Folders in which each entry belongs to one person, as `<id>/...` or `<id>.<extension>`."""

_BY_TOP = {top: [file for file in RUN_FILES if file.top == top] for top in {file.top for file in RUN_FILES}}
_DIRECTLY_IN_THE_RUN = [file for file in RUN_FILES if "/" not in file.pattern]


@dataclass(frozen=True)
class Match:
    """The result of matching a file's path against the declared kinds of run files.

    Attributes:
        kind: The declaration whose pattern matches the path.
        person: The identity id in the path; empty if it has none.
        clip: The clip id in the path; empty if it has none.
        is_partial: Whether it is the temporary file of an unfinished write.
    """

    kind: StoredFile
    person: str = ""
    clip: str = ""
    is_partial: bool = False

    def belongs_to(self, identity_id: str, clip_ids: Collection[str]) -> bool:
        """Return whether the path has the person's id or, if it has no id, whether its clip is in `clip_ids`."""
        return ids.key(self.person) == ids.key(identity_id) if self.person else self.clip in clip_ids


def match(name: str, among: Iterable[StoredFile] | None = None) -> Match | None:
    """Return the first declaration that matches a file's path, with the ids in that path, or None if none matches.

    The temporary file of an unfinished write is matched as if it had its final name.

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
    """Return the kinds of file that are declared in a top-level folder of a run, or [] if no job writes there."""
    return _BY_TOP.get(folder, [])


def entries_of(identity_id: str) -> list[str]:
    """Return each file or folder that `PERSONAL_FOLDERS` can hold under an id, such as `pairs/ada.parquet`."""
    found = (_ENTRY.match(kind.pattern) for kind in RUN_FILES if kind.top in PERSONAL_FOLDERS)
    return sorted({entry[0].replace("{person}", identity_id) for entry in found if entry})


def folder_of_table(table: str) -> str:
    """Return the folder in which new parts of a table, such as `evaluation/ada`, are stored.

    The metrics of enrolled people are grouped in a subfolder. A deletion can then search the evaluation folders for the
    results that users added without listing everyone who ever enrolled.
    """
    top, _, name = table.partition("/")
    return f"{top}/{ENROLLED}/{name}" if top in EVALUATION_FOLDERS and ids.is_enrolled(name) else table


def staging_folder(name: str) -> str:
    """Return the folder for the temporary file of a table's write, or "" if that is the table's own folder.

    The deletion of an enrolled person does not list `TABLE_FOLDERS`, so their unfinished writes go to a subfolder that
    is removed with them. It is on the table's own disk, which an atomic rename needs.
    """
    top, _, entry = name.partition("/")
    person = person_of_entry(entry)
    return f"{top}/{ENROLLED}/{person}" if top in TABLE_FOLDERS and ids.is_enrolled(person) else ""


def undeclared(names: Iterable[str]) -> list[str]:
    """Return the run-relative paths in `names` that match no declared kind of run file."""
    return [name for name in names if match(name) is None]


def person_of_entry(name: str) -> str:
    """Return the identity id in a file or folder name, such as `ada` in `ada.parquet` or `.ada.parquet.1f.partial`."""
    return name.lstrip(".").partition(".")[0]


def people_of(value: str) -> list[str]:
    """Split a cell that names one or more people, such as `Ada+Bruno`, into lower-cased identity ids."""
    return ids.key(value).split(PEOPLE_SEPARATOR)
