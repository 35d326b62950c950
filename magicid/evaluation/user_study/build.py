"""Builds a blinded preference study: a static site to publish, and an answer key to keep private.

    OUT/page/       The site to publish: index.html, style.css, study.js, data.js and media/.
    OUT/key.json    The method behind each clip, and notes on the people who are missing. Do not publish this file.

The study consists of sets. Each set shows a person's photos and one clip per method, all generated with the same prompt
and seed. Media files have random names, and the page shuffles sets and clips for each participant, so only a clip's
content can reveal its method.

The site contains photos of people. When you delete a person from a run, also delete the studies built from that run.
"""

from __future__ import annotations

import io
import json
import random
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from importlib import resources
from typing import Any

from PIL import Image

from magicid import storage
from magicid.errors import StorageError
from magicid.evaluation import _published, results
from magicid.evaluation._result_rows import split_name
from magicid.people.privacy import permission
from magicid.people.privacy.taken_down import allowed_copies
from magicid.runs.directory import Run

QUESTIONS = {
    "identity": "Which clip looks most like the person in the photos?",
    "dynamics": "Which clip has the most natural and lively motion of the person?",
    "text": "Which clip best matches the text?",
    "overall": "Which clip do you prefer overall?",
}
"""The questions that participants answer. They cover the four criteria of the user study in the paper's figure 8."""
PHOTOS = 4
PHOTO_SIDE = 320
PAGE = "page"
KEY = "key.json"


@dataclass(frozen=True)
class Comparison:
    """The clips that a participant compares side by side: one per method, for the same person, prompt and seed.

    `photos` and `clips` hold file locations.
    """

    identity_id: str
    prompt: str
    photos: list[str]
    clips: dict[str, str]  # Maps each method to its clip's location.


def build(
    run: str, methods: Sequence[str], out: str, *, sets: int = 20, seed: int = 0, others: Sequence[str] = ()
) -> int:
    """Write the study's web page and answer key to `out`, and return the number of clip sets in the study.

    A set consists of one clip per method, all generated for the same person, prompt and seed.

    Args:
        run: The run directory that supplies the people and clips.
        methods: The methods to compare: those of the run (base, sft, hpo), or those evaluated in `others`.
        out: Output directory, as a path or fsspec URL.
        sets: The maximum number of sets, spread evenly over the people.
        seed: Random seed for choosing the sets.
        others: Output folders of `magicid evaluate`, or further runs, with the same people, prompts and seeds.
            `LOCATION=NAME` names the method. A further run contributes its published adapters, by default under the
            name of its folder.

    Raises:
        StorageError: Fewer than two methods are given, `out` already contains a study, or the methods share no clips.
    """
    if len(set(methods)) < 2:
        raise StorageError("a study compares at least two methods", "list them, for example --methods base,sft,hpo")
    if storage.exists(storage.join(out, KEY)):
        raise StorageError(
            f"{out} already contains a study", "choose another --out, because scoring that study needs its key"
        )
    found, notes = _comparisons_and_notes(run, methods, others)
    chosen = choose(found, sets, seed)
    identifier = secrets.token_hex(8)
    data: dict[str, Any] = {"study": identifier, "questions": QUESTIONS, "sets": []}
    key: dict[str, Any] = {"study": identifier, "methods": list(dict.fromkeys(methods)), "clips": {}, "sets": {}}
    photos: dict[str, str] = {}
    for number, comparison in enumerate(chosen):
        name = f"set-{number + 1:03d}"
        page_set: dict[str, Any] = {"set": name, "prompt": comparison.prompt, "photos": [], "clips": []}
        for location in comparison.photos:
            if location not in photos:
                photos[location] = _write_media(out, _thumbnail(storage.read_bytes(location)), ".jpg")
            page_set["photos"].append(photos[location])
        for method, location in comparison.clips.items():
            file = _write_media(out, storage.read_bytes(location), ".mp4")
            page_set["clips"].append(file)
            key["clips"][file] = method
        page_set["clips"].sort()  # Sorting the random names hides the order of the methods.
        data["sets"].append(page_set)
        key["sets"][name] = {"identity": comparison.identity_id, "prompt": comparison.prompt}
    files = resources.files("magicid.evaluation.user_study") / "page"
    for name in ("index.html", "style.css", "study.js"):
        storage.write_bytes(storage.join(out, PAGE, name), (files / name).read_bytes())
    storage.write_bytes(storage.join(out, PAGE, "data.js"), f"const STUDY = {json.dumps(data, indent=1)};\n".encode())
    storage.write_json(storage.join(out, KEY), {**key, "notes": notes})
    return len(chosen)


def comparisons(run: str, methods: Sequence[str], others: Sequence[str] = ()) -> list[Comparison]:
    """Return a comparison for each (person, prompt, seed) that has a clip from every method's final adapter.

    People who withdrew consent are excluded.

    Raises:
        StorageError: The methods share no clips, or two locations have a method of the same name.
    """
    return _comparisons_and_notes(run, methods, others)[0]


def _comparisons_and_notes(
    run: str, methods: Sequence[str], others: Sequence[str]
) -> tuple[list[Comparison], list[str]]:
    directory = Run(run)
    notes = []
    locations = [(run, ""), *map(split_name, others)]
    consents = [permission.read(location) for location, _ in locations if _published.is_run(location)]
    clips: dict[tuple[str, str, int], dict[str, str]] = {}
    for location, name in locations:
        counted = _published.read([location])
        rows = results.last_steps(counted.rows)
        notes += counted.notes
        if location != run and _published.is_run(location):
            rows = [row for row in rows if row.method == "hpo"] or [row for row in rows if row.method == "sft"]
            name = name or _published.short_names([location])[0]
        for row in rows:
            method = name or row.method
            is_allowed = all(consent.denial_reason(row.identity_id) is None for consent in consents)
            if method in methods and row.video_uri is not None and is_allowed:
                by_method = clips.setdefault((row.identity_id, row.prompt, row.seed), {})
                if by_method.setdefault(method, row.video_uri) != row.video_uri:
                    problem = f"{method} has several clips of {row.identity_id} with the same prompt and seed"
                    raise StorageError(problem, "give each method its own name, as in --results LOCATION=NAME")
    complete = {key: by_method for key, by_method in clips.items() if set(by_method) == set(methods)}
    if not complete:
        available = sorted({method for by_method in clips.values() for method in by_method})
        raise StorageError(
            f"no prompt and seed has a clip from every method: {', '.join(methods)}",
            f"evaluate all methods on the same prompts and seeds (found clips of: {', '.join(available) or 'none'})",
        )
    photos = {
        person: [directory.path(uri) for uri in allowed_copies(run, directory.identity(person))[:PHOTOS]]
        for person in {key[0] for key in complete}
    }
    if absent := sorted({key[0] for key in clips} - set(photos)):
        notes.append(f"These people are left out, because a method has no clip of them: {', '.join(absent)}.")
    return [Comparison(key[0], key[1], photos[key[0]], complete[key]) for key in sorted(complete)], notes


def choose(found: Sequence[Comparison], count: int, seed: int) -> list[Comparison]:
    """Randomly choose up to `count` of the comparisons in `found`, spreading them as evenly as possible over people."""
    rng = random.Random(seed)
    by_person: dict[str, list[Comparison]] = {}
    for comparison in found:
        by_person.setdefault(comparison.identity_id, []).append(comparison)
    for remaining in by_person.values():
        rng.shuffle(remaining)
    chosen: list[Comparison] = []
    while len(chosen) < count and any(by_person.values()):
        people = [person for person, remaining in sorted(by_person.items()) if remaining]
        rng.shuffle(people)
        chosen += [by_person[person].pop() for person in people[: count - len(chosen)]]
    return chosen


def _write_media(out: str, data: bytes, suffix: str) -> str:
    """Write a media file under a random name and return its path relative to the page."""
    name = f"media/{secrets.token_hex(8)}{suffix}"
    storage.write_bytes(storage.join(out, PAGE, name), data)
    return name


def _thumbnail(data: bytes) -> bytes:
    """Return a photo as a small JPEG without its metadata."""
    with Image.open(io.BytesIO(data)) as image:
        small = image.convert("RGB")
        small.thumbnail((PHOTO_SIDE, PHOTO_SIDE))
        buffer = io.BytesIO()
        small.save(buffer, "JPEG", quality=90)
    return buffer.getvalue()
