"""Checks and corrects users' captions and training prompts. Prompts of served videos are not checked here.

A class word is the noun that stands for the person, such as "woman". `TOKEN` is its placeholder, `{class_word}`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from magicid.clips.prompts import PEOPLE, TOKEN, for_class, lacks_class_word
from magicid.people.captioning import person_words as words

_MAX_LISTED = 20  # positions in one warning
# Options of musubi-tuner, sd-scripts and Midjourney, and the settings of Automatic1111, reach to the end of the line.
_OPTIONS = re.compile(r" (?:--(?:[a-z]{1,2}|neg|negative\w*|style) |--[a-z_]+[ =]-?\d|(?i:negative.prompt):).*")
_LORA_TAG = re.compile(r"<(?:lora|lyco):[^<>]*>")
_WEIGHTED = re.compile(r"(?<![\w)])\(([^():]+): ?\d\.\d+\)(?![\w(])")
_OTHER_SLOT = re.compile(r"\{[^{}]*\}|\[\w+\]|<\w+>|\b__\w+__\b")
_NO_SCENE = words.any_word(
    r"an? the this is of with and has in wearing photo photograph picture image portrait headshot selfie close.?up "
    r"shot face solo long short curly ohwx sks zwx tok [a-z]*\d\w*"
)


@dataclass(frozen=True)
class TextFinding:
    """A problem, worded to follow the text's position, and its correction. Neither quotes the private text."""

    code: str  # in the response to an upload
    problem: str
    correction: str
    is_corrected: bool = False


@dataclass(frozen=True)
class CheckedText:
    """The text to train on, and the findings about it."""

    text: str
    findings: tuple[TextFinding, ...]


def check_text(text: str, class_word: str | None = None, *, correct: bool = True) -> CheckedText:
    """Correct what is unambiguous in a caption or a prompt, and report its other problems. Only English is understood.

    Args:
        class_word: The word for the person in a caption. None checks a prompt, which must fit every person, so its
            only word for a person becomes `{class_word}`.
        correct: Whether to remove brackets and options. If false, they are only reported.
    """
    text = " ".join(text.split())
    plain = _without_options(text)
    corrected = _without_brackets(plain, class_word)
    findings = []
    outcome = "they are removed" if correct else "remove them"
    if plain != text:
        findings.append(TextFinding("caption_has_options", "has another tool's options", outcome, correct))
    if corrected != plain:
        findings.append(
            TextFinding("caption_has_template", "has a template's brackets around the person", outcome, correct)
        )
    if class_word is not None and corrected:
        findings += _caption_findings(corrected, class_word)
    if _OTHER_SLOT.search(corrected.replace(TOKEN, "")):
        findings.append(
            TextFinding("caption_has_template", "has a template's slot", f"fill it in; only {TOKEN} is replaced")
        )
    if _has_unfitting_pronoun(corrected, class_word):
        problem = f"has a pronoun that does not fit {repr(class_word) if class_word else 'every person'}"
        findings.append(
            TextFinding("caption_has_pronoun", problem, "write 'the' for 'her' or 'his', and avoid 'she' and 'he'")
        )
    text = corrected if correct else text
    if class_word is None and TOKEN not in text and len(words.PERSON.findall(text)) == 1:
        text = words.PERSON.sub(TOKEN, text)
    return CheckedText(text, tuple(findings))


def merged_warnings(findings: Iterable[tuple[str, Iterable[TextFinding]]]) -> list[str]:
    """Return one warning per distinct finding, from each text's position, such as "line 3", and its findings."""
    positions: dict[TextFinding, list[str]] = {}
    for position, of_text in findings:
        for finding in of_text:
            positions.setdefault(finding, []).append(position)
    warnings = []
    for finding, (first, *others) in positions.items():
        more = f" and {len(others) - _MAX_LISTED} more" if len(others) > _MAX_LISTED else ""
        also = f" (also {', '.join(others[:_MAX_LISTED])}{more})" if others else ""
        warnings.append(f"{first}{also} {finding.problem}; {finding.correction}")
    return warnings


def _without_options(text: str) -> str:
    plain = _WEIGHTED.sub(r"\1", _LORA_TAG.sub(" ", _OPTIONS.sub("", text)))
    return text if plain == text else " ".join(plain.split()).strip(" ,")


def _without_brackets(text: str, class_word: str | None) -> str:
    """Replace a slot for the person, such as `{{person}}` or `[class word]`, with the placeholder."""
    names = "|".join([*PEOPLE, "class[ _-]?word", re.escape(class_word or "person")])
    filled = re.sub(rf"(?<!\w)\$?[{{\[<]{{1,3}} ?(?:{names}) ?[}}\]>]{{1,3}}(?!\w)", TOKEN, text, flags=re.IGNORECASE)
    return filled if filled.count(TOKEN) == 1 else text  # A second slot may stand for another person.


def _caption_findings(caption: str, class_word: str) -> Iterator[TextFinding]:
    if lacks_class_word(caption, class_word):
        problem = f'does not say "{class_word}" or {TOKEN}, which prompts use for the person'
        yield TextFinding("caption_lacks_class_word", problem, "add that word")
    # A trait within the class word, as in "old man", is in every prompt too.
    neutral = re.sub(rf"\b{re.escape(class_word)}\b", "person", for_class(caption, "person"), flags=re.IGNORECASE)
    if traits := words.lasting_traits(neutral):
        yield TextFinding(
            "caption_describes_person",
            f"describes lasting traits ({', '.join(traits)}), which videos may then show only if their prompt does too",
            "remove those words",
        )
    if not re.search(r"\w", _NO_SCENE.sub("", words.PERSON.sub("", words.without_traits(neutral)))):
        yield TextFinding(
            "caption_lacks_scene",
            "says nothing about the scene, so the adapter may learn it with the person",
            "add the place, the light and the pose",
        )


def _has_unfitting_pronoun(text: str, class_word: str | None) -> bool:
    """Return whether a pronoun stands for the person, and contradicts a caption's class word or limits a prompt."""
    for pronouns, same, opposite in ((words.SHE, words.FEMALE, words.MALE), (words.HE, words.MALE, words.FEMALE)):
        if not (pronoun := pronouns.search(text)) or (class_word and not opposite.search(class_word)):
            continue
        noun = words.PERSON.search(text) if class_word is None and TOKEN not in text else None
        was_written_about_them = noun and same.search(noun[0])
        before = text[: pronoun.start()]
        follows_another = any(others.search(before) for others in (same, words.OTHER_PEOPLE, words.ANIMALS))
        if was_written_about_them or not follows_another:
            return True
    return False
