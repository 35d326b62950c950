"""The marks with which a recipe's field declares how it counts in hashes, or that it has no effect.

An unmarked key counts in every hash of its section, and every run stores it. A new key therefore needs `StoredIfUsed()`
and a default that keeps the earlier behaviour, so that stored hashes stay valid and the previous release can open new
runs. Add `NotHashed()` if the key changes no result.

    warmup: Annotated[int, StoredIfUsed()] = Field(0, description="...")
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Flag, auto
from typing import Any


class Hash(Flag):
    """The stored hashes that contain recipe keys."""

    RUN = auto()  # decides whether a run resumes, and is recorded in its adapters
    CLIP = auto()  # a clip's id, from `backbone`, `sampling` and `fast`
    CHECKPOINT = auto()  # decides whether a training resumes, from `trainer` and either `sft` or `hpo`
    STUDY = auto()  # marks a folder of `magicid.laboratory`
    ROW = auto()  # decides whether a started person's manifest row has changed, from the row's overrides
    RECIPE = RUN | CLIP | CHECKPOINT | STUDY  # the hashes that are computed from a recipe, unlike `ROW`


@dataclass(frozen=True)
class NotHashed:
    """The key does not count in `hashes`. With `when`, that holds only for sections for which it returns true."""

    hashes: Hash = Hash.RECIPE
    when: Callable[[Any], object] | None = None


@dataclass(frozen=True)
class AddedLater:
    """The key counts in `hashes` only if it differs from its default.

    Do not use this mark for a new key: every run would store the key, and the previous release would reject those runs.
    """

    hashes: Hash = Hash.RECIPE


@dataclass(frozen=True)
class StoredIfUsed:
    """While the key has its default, the stored recipe and all hashes omit it, so earlier versions can read the run."""


@dataclass(frozen=True)
class RecipeDefault:
    """A recipe that does not set the key gets `value`, while a section on its own keeps the field's released default.

    The key must change no result. The stored recipe omits `value`, and hashes count it as the field's default.
    """

    value: Any


@dataclass(frozen=True)
class NoEffect:
    """The key is still accepted, but a run ignores it and warns if it differs from its default."""
