"""Look up each person's class word: the noun, such as "man", that stood for the person in their training prompts."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence

from magicid import adapters
from magicid.clips.prompts import for_people
from magicid.errors import AdapterError, StorageError
from magicid.recipe import Recipe
from magicid.runs.directory import Run, identity_uri
from magicid.utils._threads import in_parallel
from magicid.videos._generation.request import PinnedAdapter

CLASS_WORD = "person"  # for the base model, and for identities that the run has no record of

_log = logging.getLogger(__name__)


def fill_in(recipe: Recipe, text: str, words: Sequence[str]) -> str:
    """Replace the `{class_word}` placeholders of a prompt with the nouns of the people, from left to right."""
    return for_people(text, words, together=not recipe.backbone.person_width)


class ClassWords:
    """A thread-safe cache of each person's class word, the noun (such as "man") that stands for them in prompts.

    Args:
        run: The run directory, as a path or URL.
    """

    def __init__(self, run: str) -> None:
        self._run = Run(run)
        self._cache: dict[tuple[str, str], str] = {}  # keyed by version too, since re-enrolment may change the word
        self._imported: set[tuple[str, str]] = set()

    def of(self, identity_id: str, version: str) -> str:
        """Return the class word for an adapter version. Raises AdapterError or StorageError."""
        key = (identity_id, version)
        if key not in self._cache:
            self._cache[key] = self._read(identity_id, version)
        return self._cache[key]

    def of_places(self, places: Iterable[PinnedAdapter | None]) -> list[str]:
        """Return the class word of each person in a video, where None is a stranger. Raises like `of`."""
        return [self.of(each.identity_id, each.version) if each else CLASS_WORD for each in places]

    def is_imported(self, identity_id: str, version: str) -> bool:
        """Return whether the lookup of this version's class word found no record of a person in the run."""
        return (identity_id, version) in self._imported

    def _read(self, identity_id: str, version: str) -> str:
        """Read the class word from the person's record in the run, or from an imported adapter's manifest."""
        if self._run.has(identity_uri(identity_id)):
            return self._run.identity(identity_id).class_word
        self._imported.add((identity_id, version))
        manifest = adapters.read_manifest(self._run.path("adapters", identity_id, version))
        return str(manifest.get("class_word") or CLASS_WORD)

    def of_all(self, versions: Iterable[tuple[str, str]]) -> dict[str, str]:
        """Return a dict from identity id to class word for the given (identity id, adapter version) pairs.

        If a class word cannot be read, a warning is logged and "person" is used.
        """

        def read(key: tuple[str, str]) -> str:
            try:
                return self.of(*key)
            except (AdapterError, StorageError) as error:
                _log.warning("cannot read the class word of %s: %s", key[0], error)
                return CLASS_WORD

        keys = list(versions)
        missing = [key for key in keys if key not in self._cache]
        words = self._cache | dict(zip(missing, in_parallel(read, missing)))
        return {key[0]: words[key] for key in keys}
