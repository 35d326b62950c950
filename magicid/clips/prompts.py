"""Loads action prompts from a bundled set or samples them from a language model.

The paper uses 20 prompts for training and 40 others for evaluation. A stored prompt contains the placeholder
`{class_word}`, which `for_class` fills in. All people with the same class word therefore share the same base model
clips.

The set `portrait-actions` keeps the face large and visible, so that the rewards can score it. `human-actions` has wider
scenes, like the paper's. A stored recipe names its set, so the texts of a released set must never change.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from importlib import resources

from magicid import recipe
from magicid.clips import prompt_models
from magicid.clips.prompt_models import Ask
from magicid.errors import RecipeError
from magicid.schema import Prompt
from magicid.storage import sha256_json

TOKEN = "{class_word}"
# Words that captions use for a person, regardless of the class word.
PEOPLE = ("person", "woman", "man", "girl", "boy")
NEUTRAL_PROMPT = "a person"  # It names no action, and the motion guidance contrasts each prompt with it.

_BATCH = 20  # The number of prompts per request.
_MAX_LENGTH = 400
_REQUEST = """\
Write {count} different prompts for a text-to-video model. Each is one English sentence about one person who does
one action that moves the body or the face and takes under four seconds, in a named place, with light where it helps.
Start with the shot size: close-up, medium close-up or medium shot. Keep the face visible, and mention no other people.
Write {token} for the person, exactly once in each sentence, as in "Medium shot of a {token} jumping over a
puddle on a quiet street, facing the camera". No names, no age, no looks.
Answer with a JSON list of {count} strings and nothing else."""
_PLAIN = r'[^{}":()<>“”]*'
_ACTION_PROMPT = re.compile(
    rf"{_PLAIN}\b(an?|the|one) ([\w-]+ ){{0,3}}{re.escape(TOKEN)},? [\w-]+,? \w+{_PLAIN}", re.IGNORECASE
)
_AVOID_REPEATS = "\nNone of these again:\n"


def load_prompts(settings: recipe.Prompts) -> list[Prompt]:
    """Return the training prompts followed by the held-out prompts, all with distinct texts.

    Raises:
        RecipeError: the set does not exist or is too small, the language model is unreachable or returns too few
            usable prompts, or the settings name a file, which `magicid.operations.run_prompts` reads.
    """
    if settings.file:
        raise RecipeError("only a training run can take its prompts from prompts.file", "remove that key")
    if settings.source == "shipped":
        texts = _shipped(settings)
    else:
        make = prompt_models.openai_model if settings.source == "openai" else prompt_models.transformers_model
        count = settings.training + settings.heldout
        texts = sample_texts(make(settings), count, f"prompts.model {settings.model or settings.url}")
    return with_splits(texts, settings)


def with_splits(texts: Sequence[str], settings: recipe.Prompts) -> list[Prompt]:
    """Return the first `settings.training` texts as training prompts, and the following ones as held-out prompts."""
    splits = ["training"] * settings.training + ["heldout"] * settings.heldout
    return [Prompt(sha256_json(text)[:12], text, split) for text, split in zip(texts, splits)]


def for_class(prompt_text: str, class_word: str) -> str:
    """Replace a prompt's `{class_word}` placeholder with a noun for the person, such as "woman".

    An "a" before the placeholder becomes "an" if the noun starts with a vowel, as in "an old man".
    """
    if class_word[:1].lower() in "aeiou":
        prompt_text = re.sub(r"\b([Aa]) (?=\{class_word\})", r"\1n ", prompt_text)
    return prompt_text.replace(TOKEN, class_word)


def lacks_class_word(caption: str, class_word: str) -> bool:
    """Return whether a caption is given but has neither the noun for the person, such as "woman", nor its placeholder.

    Training on such a caption would associate the person with words that prompts do not use.
    """
    return (
        bool(caption)
        and not re.search(rf"(?<!\w){re.escape(class_word)}(?!\w)", caption, re.I)
        and TOKEN not in caption
    )


def for_people(prompt_text: str, class_words: Sequence[str], *, together: bool = True) -> str:
    """Replace a prompt's `{class_word}` placeholders, in order, with nouns for several people, such as "woman".

    Args:
        together: whether a single placeholder expands to all people ("a woman and a man"). Pass False for a model
            trained on single-person images, which draws each person as if they were alone.
    """
    if together and prompt_text.count(TOKEN) == 1:
        prompt_text = prompt_text.replace(TOKEN, " and a ".join([TOKEN] * len(class_words)))
    for place in range(prompt_text.count(TOKEN)):
        end = prompt_text.index(TOKEN) + len(TOKEN)
        word = class_words[min(place, len(class_words) - 1)]
        prompt_text = for_class(prompt_text[:end], word) + prompt_text[end:]
    return prompt_text


def shipped() -> list[str]:
    """Return the names of the bundled prompt sets."""
    folder = resources.files("magicid.clips") / "prompt_sets"
    return sorted(entry.name.removesuffix(".json") for entry in folder.iterdir() if entry.name.endswith(".json"))


def _shipped(settings: recipe.Prompts) -> list[str]:
    if settings.name not in shipped():
        raise RecipeError(f"no prompt set {settings.name!r}", f"set prompts.name to one of {', '.join(shipped())}")
    sets = json.loads((resources.files("magicid.clips") / "prompt_sets" / f"{settings.name}.json").read_text())
    texts: list[str] = []
    for split, count in (("training", settings.training), ("heldout", settings.heldout)):
        if count > len(sets[split]):
            raise RecipeError(
                f"prompts.{split} = {count}, but the set {settings.name} has {len(sets[split])}",
                f"lower prompts.{split}, set prompts.file, or set prompts.source to openai or transformers",
            )
        texts += sets[split][:count]
    return texts


def sample_texts(ask: Ask, count: int, name: str) -> list[str]:
    """Query a language model in batches until it has returned `count` distinct, usable prompts.

    Args:
        name: the model's name, for the error message.

    Raises:
        RecipeError: there are still too few prompts after three times the minimum number of batches.
    """
    texts: list[str] = []
    answer = ""
    for seed in range(3 * -(-count // _BATCH)):
        missing = min(_BATCH, count - len(texts))
        request = _REQUEST.format(count=missing, token=TOKEN)
        if texts:
            request += _AVOID_REPEATS + "\n".join(texts)
        answer = ask(request, seed)
        texts += [text for text in usable(answer) if text not in texts]
        if len(texts) >= count:
            return texts[:count]
    raise RecipeError(
        f"{name} gave {len(texts)} usable prompts of {count}; its last answer began {answer[:80]!r}",
        "use a stronger instruction-tuned model, ask for fewer prompts, or set prompts.source to shipped",
    )


def usable(answer: str) -> list[str]:
    """Extract the distinct usable prompts, in order, from a model's response: a JSON list or one prompt per line.

    A usable prompt has at most 400 characters and names the person exactly once, as "a {class_word}" followed by an
    action. The word "person" is accepted in place of the placeholder. These rules filter out the commentary and
    quotations that weak models produce.
    """
    texts: list[str] = []
    for candidate in _candidates(answer):
        text = " ".join(candidate.split())
        if TOKEN not in text:
            text = re.sub(r"\bperson\b", TOKEN, text)
        if len(text) <= _MAX_LENGTH and _ACTION_PROMPT.fullmatch(text) and text not in texts:
            texts.append(text)
    return texts


def _candidates(answer: str) -> Sequence[str]:
    start = answer.find("[")
    end = answer.rfind("]")
    if 0 <= start < end:
        try:
            return [item for item in json.loads(answer[start : end + 1]) if isinstance(item, str)]
        except ValueError:
            pass  # It is not JSON, so read it line by line.
    return [re.sub(r"^[\s\-*]*(\d+[.)])?\s*", "", line).strip(' ",') for line in answer.splitlines()]
