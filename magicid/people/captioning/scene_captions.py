"""Build a photo's training caption from a vision-language model's answers about pose, clothes, background and light.

Prompts can later change what the caption describes, whereas the adapter learns the rest as part of the person. The
caption must therefore omit lasting traits such as hair colour.

The model only completes sentences such as "The background shows", so it never chooses the words for the person.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass

from magicid.clips.prompts import TOKEN
from magicid.people.captioning.person_words import HE, OTHER_PEOPLE, PERSON, SHE, any_word, lasting_traits

Complete = Callable[[str, str], str]
"""Takes a question about the photo and the first words of the answer, and returns the rest of the answer."""


@dataclass(frozen=True)
class _Question:
    """A question, the first words of its answer, and a pattern with which the rest must start."""

    text: str
    opening: str
    expected: str = ""


_POSE = _Question("Describe the pose, in a few words.", "The person is", r"(?!wearing)\w+ing\b|seated")
_CLOTHES = _Question("Describe only the clothes, in a few words.", "The person is wearing")
_PLACE = _Question("Describe only the background of this photo, in one short sentence.", "The background shows")
# This question leaves no room for the names and bystanders that can spoil the answer about the place.
_BACKDROP = _Question("Which colours does the background have? Answer in a few words.", "The background is")
_LIGHT = _Question("Describe the light in this photo, in a few words.", "The lighting is")

_SHORT_ANSWER_WORDS = 12  # A longer answer without a full stop may have been cut off, so it loses its last clause.
_REFUSAL = any_word(
    r"i sorry cannot can['\u2019]t unable unknown unclear n/a ^(?:not|no|nothing|none) "
    r"not\s(?:possible|able|visible|clear)"
)
_BODY = any_word(r"hair\w*(?!\ssalon) skin ponytail tattoos? scars? male female individual someone young elderly")
_COMMON_CAPITALS = re.compile(r"\b(?:(?:[A-Z]\w+ ){1,2}flags?|[A-Z]-\w+|TV|LED|Christmas)\b")


def scene_caption(complete: Complete) -> str:
    """Return a caption with the pose, clothes, background and light. Unusable answers are left out; "" if all are."""
    pose = _ask(complete, _POSE)
    clothes = _ask(complete, _CLOTHES)
    person = ", ".join(filter(None, [pose, clothes and f"wearing {clothes}"]))
    place = _sentence(complete, _PLACE) or _sentence(complete, _BACKDROP)
    light = _sentence(complete, _LIGHT)
    sentences = [f"A {TOKEN} {person}".strip(), place, light]
    return ". ".join(filter(None, sentences)) if person or place or light else ""


def is_usable(sentence: str) -> bool:
    """Return whether a model's sentence has words, and neither refuses, loops, nor has a name or a lasting trait.

    Any quotation, and any uncommon capital after the first letter, counts as a name.
    """
    words = re.findall(r"\w+", sentence.lower())
    triples = list(zip(words, words[1:], words[2:]))
    loops = len(set(triples)) < len(triples) - 1 or any(len(set(triple)) == 1 for triple in triples)
    uncommon = _COMMON_CAPITALS.sub("", re.sub(r"(^|[.!?] )\w", "", sentence))
    has_name = uncommon != uncommon.lower() or re.search(r"[\"“{}]|\s'|\bnamed\b", sentence)
    return bool(words) and not (loops or has_name or _REFUSAL.search(sentence) or lasting_traits(sentence))


def _sentence(complete: Complete, question: _Question) -> str:
    answer = _ask(complete, question)
    return answer and f"{question.opening} {answer}"


def _ask(complete: Complete, question: _Question) -> str:
    """Return the model's words up to the end of their first sentence, or "" if they are unusable."""
    answer, *rest = re.split(r"[.!](?:\s|$)", complete(question.text, question.opening), maxsplit=1)
    if not (is_usable(answer) and is_usable(f"{question.opening} {answer}") and re.match(question.expected, answer)):
        return ""
    if any(words.search(answer) for words in (PERSON, OTHER_PEOPLE, SHE, HE, _BODY)):
        return ""
    is_finished = rest or len(answer.split()) <= _SHORT_ANSWER_WORDS
    return answer if is_finished else answer.rpartition(",")[0]
