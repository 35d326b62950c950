"""The base class of the sections of a recipe, which is the TOML file with all settings of a run.

Hashes of the settings decide whether stored work can be reused. A mark is an object in a field's `Annotated` metadata,
such as `NotHashed()`, that says how the field counts in those hashes or that it has no effect.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from typing import Any

import pydantic
from pydantic import BaseModel, ConfigDict

from magicid.recipe.hashing import AddedLater, Hash, NoEffect, NotHashed, RecipeDefault, StoredIfUsed
from magicid.utils import external


class Section(BaseModel):
    """An immutable recipe section, which rejects unknown keys, infinities and NaN."""

    model_config = ConfigDict(extra="forbid", frozen=True, allow_inf_nan=False)

    @classmethod
    def marks[Mark](cls, kind: type[Mark]) -> list[tuple[str, Mark]]:
        """Return (key, mark) for each mark of one kind on this section's own fields."""
        return list(_find_marks(cls, kind))  # type: ignore[arg-type]  # mypy does not treat type[Mark] as hashable.

    @classmethod
    def never_hashed(cls, target: Hash) -> set[str]:
        """Return the dotted names of the keys and whole sections that a hash omits, whatever their values are."""
        keys = {key for key, mark in cls.marks(NotHashed) if target in mark.hashes and mark.when is None}
        for name, field in cls.model_fields.items():
            if isinstance(field.annotation, type) and issubclass(field.annotation, Section):
                keys |= {f"{name}.{key}" for key in field.annotation.never_hashed(target)}
        return keys

    def hashed(self, target: Hash) -> dict[str, Any]:
        """Return the settings that count in a hash, as a nested dict of JSON values."""
        return self._dump_without([*self._not_hashed(target), *self._unused_later(target)])

    def without_effect(self) -> list[str]:
        """Return the dotted keys of obsolete settings that have a non-default value, for a warning."""
        return [dotted for dotted, section, key, _ in self._marked(NoEffect) if not section._has_default(key)]

    def _not_hashed(self, target: Hash) -> list[str]:
        return [
            dotted
            for dotted, section, _, mark in self._marked(NotHashed)
            if target in mark.hashes and (mark.when is None or mark.when(section))
        ]

    def _unused_later(self, target: Hash) -> list[str]:
        return [
            dotted
            for dotted, section, key, mark in self._marked(AddedLater)
            if target in mark.hashes and section._has_default(key)
        ]

    def _marked[Mark](self, kind: type[Mark], prefix: str = "") -> Iterator[tuple[str, Section, str, Mark]]:
        """Yield (dotted key, section, key, mark) for each mark of one kind in this section and its subsections."""
        for name, value in self:
            if isinstance(value, Section):
                yield from value._marked(kind, f"{prefix}{name}.")
        for key, mark in self.marks(kind):
            yield prefix + key, self, key, mark

    def _has_default(self, key: str) -> bool:
        return getattr(self, key) == type(self).model_fields[key].default

    def _dump_without(self, dotted_keys: list[str]) -> dict[str, Any]:
        values = self.model_dump(mode="json")

        def section_of(dotted: str) -> dict[str, Any]:
            return functools.reduce(lambda section, parent: section.get(parent, {}), dotted.split(".")[:-1], values)

        for dotted, section, key, mark in self._marked(RecipeDefault):
            if getattr(section, key) == mark.value:
                section_of(dotted)[key] = type(section).model_fields[key].default
        for dotted in dotted_keys:
            section_of(dotted).pop(dotted.rpartition(".")[2], None)
        return values

    @pydantic.model_serializer(mode="wrap")
    def _without_unused(self, write: pydantic.SerializerFunctionWrapHandler, info: pydantic.SerializationInfo) -> Any:
        if info.exclude_unset:
            return write(self)
        unused = [key for key, _ in self.marks(StoredIfUsed) if self._has_default(key)]
        unused += [key for key, mark in self.marks(RecipeDefault) if getattr(self, key) == mark.value]
        return {key: value for key, value in write(self).items() if key not in unused}


@functools.cache  # Every dump and every hash of a recipe asks for the marks of all its sections.
def _find_marks(section: type[Section], kind: type) -> tuple[tuple[str, Any], ...]:
    fields = section.model_fields.items()
    return tuple((key, mark) for key, field in fields for mark in field.metadata if isinstance(mark, kind))


class ImportingSection(Section):
    """A section that may name code in other packages. Workers that receive it inherit the permission to import it."""

    def _allowed_imports(self) -> list[str]:
        """Return those of the section's import paths that the operator has allowed in this process."""
        raise NotImplementedError

    def __getstate__(self) -> dict[Any, Any]:
        return {**super().__getstate__(), "allowed_imports": self._allowed_imports()}

    def __setstate__(self, state: dict[Any, Any]) -> None:
        super().__setstate__(state)
        for path in state.get("allowed_imports", ()):
            external.allow(path)
