"""Reads a team's own training and held-out prompts from a text file or a table, with the manifest's readers."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace

from magicid import storage
from magicid.clips.prompts import TOKEN, for_class, with_splits
from magicid.errors import BackboneError, ManifestError, RecipeError, StorageError
from magicid.models.backbones.prompt_length import prompt_length
from magicid.people.captioning.person_words import PERSON
from magicid.people.captioning.text_check import TextFinding, check_text, merged_warnings
from magicid.people.lists._prompt_lines import normalized, prompt_lines
from magicid.people.lists.columns import UNSEEN, Columns, plain_name
from magicid.people.lists.tables import parse_table
from magicid.recipe import Prompts, Recipe
from magicid.schema import Prompt

MAX_BYTES = 10 * 10**6
_MAX_LISTED_FAULTS = 10
_QUOTED_CHARS = 40
_SPLITS = {
    **dict.fromkeys(["training", "train"], "training"),
    **dict.fromkeys(["heldout", "held_out", "test", "eval", "evaluation", "val", "validation"], "heldout"),
}
_log = logging.getLogger(__name__)


class _PromptColumns(Columns):
    """The columns of a table of prompts."""

    names = ()
    needed = ("prompt",)
    row_noun = "prompt"
    help = "a table of prompts needs the column `prompt`, and may have the column `split`"

    def known(self, given: str) -> str | None:
        return {"prompt": "prompt", "prompts": "prompt", "split": "split"}.get(plain_name(given))


@dataclass(frozen=True)
class _Entry:
    """A prompt with its position for messages, such as "line 3", and its split as written, which may be empty."""

    position: str
    text: str
    split: str = ""
    findings: tuple[TextFinding, ...] = ()

    @property
    def key(self) -> str:
        """The text by which repeated prompts are found."""
        return self.text.casefold().rstrip(".")

    def checked(self, *, correct: bool) -> _Entry:
        """Return this entry with the text and the findings of `check_text`."""
        result = check_text(self.text, correct=correct)
        return replace(self, text=result.text, findings=result.findings)


def read_file(location: str) -> bytes:
    """Return the content of a prompt file. Raises RecipeError if it is unreadable or exceeds `MAX_BYTES`."""
    try:
        if storage.file_size(location) > MAX_BYTES:
            problem = f"{storage.public_name(location)} has more than {MAX_BYTES / 1e6:g} MB"
            raise RecipeError(problem, "keep only the prompts that the run should use")
        return storage.read_bytes(location)
    except StorageError as error:
        raise RecipeError(f"cannot read prompts.file: {error.problem}", error.action) from error


def parse_prompts(
    content: bytes,
    settings: Prompts,
    recipe: Recipe | None = None,
    *,
    warn: Callable[[str], object] = _log.warning,
    correct: bool = True,
) -> list[Prompt]:
    """Return the training prompts, followed by the held-out prompts, from the content of `settings.file`.

    Args:
        recipe: the recipe whose video model limits a prompt's length. The length is not checked without it, or if this
            machine lacks the model's tokenizer.
        warn: receives the corrections, and the problems that do not reject the file.
        correct: whether to remove a template's brackets and other tools' options.

    Raises:
        RecipeError: the file is malformed or has too few prompts, or a prompt lacks the person, is repeated or is too
            long. The message lists the faulty lines.
    """
    name = storage.public_name(settings.file)
    try:
        entries = list(_read_entries(content, name))
    except ManifestError as error:
        raise RecipeError(error.problem, error.action) from error
    entries = _corrected(entries) if correct else [entry.checked(correct=False) for entry in entries]
    _reject(name, list(_faults(entries)), f"correct or remove them; write {TOKEN} for the person, once per prompt")
    chosen = _choose(entries, settings, name)
    if recipe is not None:
        with suppress(BackboneError):
            lengths = [(entry, prompt_length(recipe, for_class(entry.text, "person"))) for entry in chosen]
            _reject(name, [(entry, str(length)) for entry, length in lengths if length.too_long], "shorten them")
    if len(chosen) < len(entries):
        advice = "raise prompts.training or prompts.heldout to use more"
        warn(f"{name}: the recipe uses {len(chosen)} of its {len(entries)} prompts; {advice}")
    for warning in merged_warnings((entry.position, entry.findings) for entry in chosen):
        warn(f"{name} {warning}")
    return with_splits([entry.text for entry in chosen], settings)


def _read_entries(content: bytes, name: str) -> Iterator[_Entry]:
    """Yield the prompts of a table, or of a text file with one prompt per line."""
    columns = _PromptColumns(name)
    if (lines := prompt_lines(content, columns)) is not None:
        yield from (_Entry(f"line {number}", line) for number, line in lines)
        return
    for number, record in parse_table(content, columns):
        text = record.get("prompt") or ""
        if not isinstance(text, str):
            raise ManifestError(f"{name} row {number}: the prompt is not a text", "write one prompt per row")
        if UNSEEN not in record:  # A spreadsheet's hidden rows are left out, as in a manifest.
            yield _Entry(f"row {number}", normalized(text), plain_name(str(record.get("split") or "")))


def _corrected(entries: list[_Entry]) -> list[_Entry]:
    """Correct the entries, without making a usable file unusable.

    Lines can differ only in their options, such as the seed. A line whose correction repeats another prompt or loses
    the person stays as written, and moves to the end, so that it is used only if the others are too few.
    """
    corrected = [entry.checked(correct=True) for entry in entries]
    changed = [any(finding.is_corrected for finding in entry.findings) for entry in corrected]
    taken = {entry.key for entry, is_changed in zip(corrected, changed) if not is_changed}
    preferred = []
    spare = []
    for written, entry, is_changed in zip(entries, corrected, changed):
        if is_changed and (entry.key in taken or entry.text.count(TOKEN) != 1):
            spare.append(written.checked(correct=False))
        else:
            preferred.append(entry)
            taken.add(entry.key)
    return preferred + spare


def _faults(entries: list[_Entry]) -> Iterator[tuple[_Entry, str]]:
    first_uses: dict[str, _Entry] = {}
    for entry in entries:
        first = first_uses.setdefault(entry.key, entry)
        if entry.text.count(TOKEN) != 1:
            names_several = TOKEN in entry.text or PERSON.search(entry.text)
            yield entry, "names a person more than once" if names_several else "lacks the person"
        elif first is not entry:
            yield entry, f"repeats {first.position}"
        elif entry.split and entry.split not in _SPLITS:
            yield entry, f"has the split {entry.split[:_QUOTED_CHARS]!r} instead of `training` or `heldout`"


def _reject(name: str, faults: list[tuple[_Entry, str]], action: str) -> None:
    """Raise one RecipeError for all faults, if there are any."""
    if not faults:
        return
    listed = [f"{entry.position} ({_quote(entry.text)}) {fault}" for entry, fault in faults[:_MAX_LISTED_FAULTS]]
    more = f"; and {len(faults) - len(listed)} more" if len(faults) > len(listed) else ""
    raise RecipeError(f"{name} has unusable prompts: {'; '.join(listed)}{more}", action)


def _quote(text: str) -> str:
    return repr(text if len(text) <= _QUOTED_CHARS else f"{text[:_QUOTED_CHARS]}...")


def _choose(entries: list[_Entry], settings: Prompts, name: str) -> list[_Entry]:
    """Return the first prompts of each split. Prompts without a split fill what is missing, for training first."""
    unassigned = [entry for entry in entries if not entry.split]
    chosen: list[_Entry] = []
    for split, count in (("training", settings.training), ("heldout", settings.heldout)):
        assigned = [entry for entry in entries if _SPLITS.get(entry.split) == split][:count]
        missing = count - len(assigned)
        if missing > len(unassigned):
            raise RecipeError(
                f"{name} has too few prompts: prompts.{split} = {count}, but only "
                f"{len(assigned) + len(unassigned)} of its {len(entries)} prompts are available for that",
                f"add prompts, or lower prompts.training ({settings.training}) or prompts.heldout ({settings.heldout})",
            )
        chosen += assigned + unassigned[:missing]
        del unassigned[:missing]
    return chosen
