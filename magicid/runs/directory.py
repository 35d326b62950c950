"""A run directory: everything that one job stores, under one fsspec URL.

This module builds the paths and reads and writes the tables. `magicid.runs.layout` declares every kind of file and the
people it belongs to, and docs/storage.md describes the files.
"""

from __future__ import annotations

import dataclasses
import json
import uuid
from collections.abc import Collection, Iterable, Sequence
from typing import Any, TypeVar

from magicid import __version__, schema, storage
from magicid import recipe as recipes
from magicid.errors import MagicIDError, RecipeError, StorageError
from magicid.models.locations import resolve
from magicid.models.tokenizers import class_reads_otherwise
from magicid.recipe import NO_CONTENT, Recipe
from magicid.schema import Clip, Identity

SENT_LIST, SENT_PHOTOS = "sent.jsonl", "sent"
STILL_SUFFIX = "-still.safetensors"
CLIP_SUFFIXES = (".mp4", ".safetensors", STILL_SUFFIX)
_CHANGES = 5  # so many keys of another recipe are named

T = TypeVar("T")


class Run:
    """Paths and tables of one run directory. `location` is a local path or an fsspec URL."""

    def __init__(self, location: str) -> None:
        self.location = location.rstrip("/")

    def path(self, *parts: str) -> str:
        """The full location of a relative URI."""
        return storage.join(self.location, *parts)

    def open(self, recipe: Recipe, base_sha256: str) -> None:
        """Begin or continue a run. Of several that begin it at once one decides; the others are as if they came later.

        Raises:
            StorageError: another recipe or base model began it, or its clips follow garbled prompts, or it cannot be
                written.
        """
        storage.check_writable(self.location)
        marker = self.path("run.json")
        if not storage.exists(marker):
            storage.create_bytes(self.path("recipe.toml"), recipe.to_toml().encode())
            self.check_recipe(recipe)
            content = {"recipe_sha256": recipe.content_sha256, "recipe": recipe.name, "base_sha256": base_sha256}
            content |= {"text": "tokenizer.json", "magicid": __version__}
            storage.create_bytes(marker, (json.dumps(content, indent=2, sort_keys=True) + "\n").encode())
        self.check_recipe(recipe)
        found = storage.read_json(marker)
        if found["base_sha256"] != base_sha256:
            raise StorageError(
                f"{self.location} was begun with base model {found['base_sha256'][:12]}, now {base_sha256[:12]}",
                "give another --out, or the base model of that run",
            )
        if "text" not in found and class_reads_otherwise(resolve(recipe.backbone.path)):
            raise StorageError(
                f"{self.location} was begun by a version that split prompts into other tokens than the model's "
                "tokenizer.json says: its clips follow garbled text",
                "give another --out; the status, report and adapters of this run stay readable",
            )

    def check_recipe(self, recipe: Recipe) -> None:
        """See that a run was begun with this recipe, if it has begun.

        Raises:
            StorageError: names the keys that differ; or the run cannot be read.
        """
        kept, marker = self.path("recipe.toml"), self.path("run.json")
        begun = storage.read_json(marker)["recipe_sha256"] if storage.exists(marker) else ""
        if begun == recipe.content_sha256 or not (begun or storage.exists(kept)):
            return
        try:
            changes = recipe.changes(self.recipe())
        except RecipeError as error:  # of another version
            changes = [error.problem]
        if changes:
            more = f" and {len(changes) - _CHANGES} more" if len(changes) > _CHANGES else ""
            raise StorageError(
                f"{storage.public_name(self.location)} was begun with another recipe: "
                f"{', '.join(changes[:_CHANGES])}{more}",
                "give another --out, or the recipe kept there as recipe.toml",
            )

    def recipe(self) -> Recipe:
        """The recipe that began the run, with today's defaults for keys that came later.

        Raises:
            RecipeError: it holds a key or value that is known no longer.
            StorageError: it is not there.
        """
        return recipes.from_toml(storage.read_bytes(self.path("recipe.toml")).decode(), "recipe.toml of the run")

    def recipe_for(self, name: str, overrides: dict[str, Any]) -> Recipe:
        """The recipe that a command means for this run: `recipe.load` of its arguments where nothing has begun.

        A run that has begun keeps its values, whatever a shipped recipe has become since; only what the command or its
        file sets itself is taken from there, and `open` refuses it where it differs. Machines are always the command's.

        Raises:
            RecipeError: as `recipe.load` does.
        """
        asked = recipes.load(name, overrides)
        try:
            kept = self.recipe()
        except MagicIDError:  # not begun, or `open` says what is wrong
            return asked
        if kept.name != asked.name:
            return asked
        given = overrides if name in recipes.shipped() else asked.explicit()
        machines = {section: getattr(asked, section) for section in NO_CONTENT}
        return kept.model_copy(update=machines).with_overrides(given)

    def write(self, name: str, values: Sequence[Any], cls: type) -> None:
        """Write dataclasses as one Parquet table, `name` relative to the run."""
        storage.write_table(self.path(name), schema.to_rows(values), schema.arrow_schema(cls))

    def read(self, name: str, cls: type[T]) -> list[T]:
        """Read one Parquet table as dataclasses."""
        return [schema.from_row(cls, row) for row in storage.read_table(self.path(name))]

    def has(self, name: str) -> bool:
        """Whether a file of the run is there."""
        return storage.exists(self.path(name))

    def identity(self, identity_id: str) -> Identity:
        """One checked identity. Raises StorageError when it is not there."""
        return self.read(identity_uri(identity_id), Identity)[0]

    def identity_ids(self) -> list[str]:
        """Ids of all checked identities, in order."""
        files = storage.list_files(self.path("identities"), "/identity.parquet")
        return sorted(file.split("/")[-2] for file in files)

    def append(self, folder: str, values: Iterable[Any], cls: type) -> None:
        """Add a part to a table that grows: parts are whole or absent, never changed."""
        rows = list(values)
        if rows:
            self.write(f"{folder}/part-{uuid.uuid4().hex}.parquet", rows, cls)

    def read_parts(self, folder: str, cls: type[T], without: Collection[str] = ()) -> list[T]:
        """All rows of a growing table; [] when it has not begun. Order is not kept.

        Args:
            without: large columns that are not read; they have their defaults.
        """
        files = storage.list_files(self.path(folder), ".parquet")
        columns = [field.name for field in dataclasses.fields(cls) if field.name not in without]  # type: ignore[arg-type]
        return [schema.from_row(cls, row) for file in files for row in storage.read_table(file, columns)]


def identity_uri(identity_id: str) -> str:
    """Where a checked identity lies, one row, relative to the run."""
    return f"identities/{identity_id}/identity.parquet"


def ahead_uri(identity_id: str) -> str:
    """Where earlier versions kept what was found of an identity that had not been begun, relative to the run."""
    return f"identities/{identity_id}/ahead.json"


def rows_folder(clip: Clip) -> str:
    """Where the row of a clip is kept, in parts, relative to the run."""
    if clip.kind == schema.BASE_CLIP:
        return "scored/_shared"
    if clip.kind == schema.CURVE_CLIP:
        return f"curve/{clip.identity_id}"
    if clip.kind == schema.EVALUATION_CLIP:
        return f"evaluation/{clip.identity_id}" if clip.identity_id else "made"
    return f"scored/{clip.identity_id}"


def clip_uri(clip_id: str, suffix: str) -> str:
    """Where a clip's file lies, relative to the run: one of CLIP_SUFFIXES."""
    return f"clips/{clip_id[:2]}/{clip_id}{suffix}"


def text_uri(prompt: str, text_settings_sha256: str) -> str:
    """Where a prompt's text embeddings lie, relative to the run."""
    return f"text/{storage.sha256_json([prompt, text_settings_sha256])[:24]}.safetensors"


def caption_uri(clip_id: str) -> str:
    """Where the text embeddings of a photo's caption lie, relative to the run: under the id of its clip."""
    return f"text/{clip_id}.safetensors"


def faces_uri(identity_id: str) -> str:
    """Where the clips are named in which HPO follows a person's face, relative to the run."""
    return f"pairs/{identity_id}.faces.parquet"


def candidates_uri(identity_id: str) -> str:
    """Where the adapters are judged of which one is published, relative to the run."""
    return training_uri(identity_id, "hpo", "candidates.parquet")


def training_uri(identity_id: str, stage: str, name: str) -> str:
    """Where a training stage (`sft` or `hpo`) of one identity keeps a file, relative to the run."""
    return f"training/{identity_id}/{stage}/{name}"
