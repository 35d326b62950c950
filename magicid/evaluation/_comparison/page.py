"""Renders a comparison as one HTML file, with the report's style and player.

A side is one of the compared sets of clips, such as one run's, and the first side is the baseline. A margin is the
largest loss against the baseline that still counts as no worse.

The page embeds a bounded number of downscaled clips, so only its table of people grows with their number.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from PIL import Image

from magicid import storage
from magicid.errors import IdentityError, MagicIDError
from magicid.evaluation._comparison.compared import EXPLANATION, Comparison
from magicid.evaluation._comparison.differences import HEADERS, Difference
from magicid.evaluation._comparison.measures import DISPLAY
from magicid.evaluation._comparison.sides import Side
from magicid.evaluation.report._shots import make_shot
from magicid.evaluation.report.build import TEMPLATES, Shot
from magicid.evaluation.report.media import PHOTO_SIDE, Media, picture
from magicid.people.images.photos import decode_photo
from magicid.people.lists.photo_files import read_bytes
from magicid.people.manifests import read_manifest
from magicid.people.privacy import permission
from magicid.people.privacy.taken_down import allowed_copies
from magicid.recipe.people import Identities
from magicid.rewards.frames import evenly_spaced
from magicid.runs.directory import Run
from magicid.utils import ids

CLIPS_SHOWN = 60  # On the whole page, because downscaling a real clip takes seconds.
_PROMPTS_PER_PERSON = 4
_PHOTOS_PER_PERSON = 4
_PEOPLE_SHOWN = 10
_PLOT_MARGINS = 4  # A plot spans this many margins on each side of zero.

Take = tuple[str, int, list[Shot]]
"""A prompt, a seed, and each side's clip."""


class _AnyLocation(Run):
    """Lets the report's `Media` read full locations, because the sides are in different places."""

    def path(self, *parts: str) -> str:
        return "/".join(parts)


@dataclass(frozen=True)
class _PersonView:
    name: str
    photos: list[str]
    takes: list[Take]


def render(comparison: Comparison, details: Collection[str] = ()) -> str:
    """Return the page. It plays the clips of the people in `details`, or of a sample across the changes in likeness.

    Raises:
        IdentityError: `details` has an id without paired clips.
    """
    sides = _sides_with_clips(comparison)
    ranked = _by_change(comparison)
    if unknown := sorted(set(details) - set(ranked)):
        raise IdentityError(f"the comparison has no clips of {', '.join(unknown)}", "give ids that two sides have")
    rows = max(1, CLIPS_SHOWN // len(sides))
    names = list(details) or [ranked[index] for index in evenly_spaced(len(ranked), min(_PEOPLE_SHOWN, rows))]
    media = Media(_AnyLocation(""))
    photos = _photos(sides, names, media)
    people = []
    for index, name in enumerate(names):
        media.share(len(names) - index)
        takes = _takes(sides, name, max(1, min(_PROMPTS_PER_PERSON, rows // len(names))), media)
        people.append(_PersonView(name, photos.get(name, []), takes))
    return TEMPLATES.get_template("comparison.html.jinja").render(
        comparison=comparison,
        columns=[side.name for side in sides],
        headers=HEADERS,
        display=DISPLAY,
        plot_positions=_plot_positions,
        explanation=EXPLANATION,
        people=people,
        compared=len(ranked),
        is_sample=not details,
        everyone=[*sorted({name for side in sides for name in side.people} - set(ranked)), *ranked],
        clips_json=json.dumps(media.clips),
    )


def _sides_with_clips(comparison: Comparison) -> list[Side]:
    """Return the sides, followed by the mode whose clips are not the baseline's own."""
    shown = {row.clip_id for row in comparison.sides[0].rows}
    modes = comparison.modes.sides if comparison.modes else []
    return [*comparison.sides, *(side for side in modes if shown.isdisjoint(row.clip_id for row in side.rows))]


def _plot_positions(found: Difference) -> dict[str, float]:
    """Return the marks of a measure's plot in percent of its width, or nothing if it has no bounds.

    All plots have the margin at the same place, and losses on the left. Marks beyond the range are clipped.
    """
    if not (found.interval and (test := found.margin_test) and test.margin):
        return {}
    marks = {
        "zero": 0.0,
        "margin": test.margin,
        "bound": test.bound,
        "best_case": test.best_case,
        "mean": found.interval.mean,
        "low": found.interval.low,
        "high": found.interval.high,
    }
    shares = {name: value / test.margin / _PLOT_MARGINS for name, value in marks.items() if value is not None}
    return {name: round(50 - 50 * min(1, max(-1, share)), 1) for name, share in shares.items()}


def _by_change(comparison: Comparison) -> list[str]:
    """Return the people with paired clips, from the largest loss of likeness on any side to the largest gain."""
    sides = comparison.differences.values()
    names = sorted({name for side in sides for found in side.values() for name in found.by_person})
    return sorted(names, key=lambda name: min(side["likeness"].by_person.get(name, 0.0) for side in sides))


def _takes(sides: Sequence[Side], name: str, count: int, media: Media) -> list[Take]:
    """Embed the clips that most sides have, in the order of their seeds, so that none is cherry-picked."""
    clips = [{(row.seed, row.prompt): row for row in side.rows if row.identity_id == name} for side in sides]
    shared_by = Counter(key for own in clips for key in own)
    takes = []
    for seed, prompt in sorted(shared_by, key=lambda key: (-shared_by[key], key))[:count]:
        shots = [make_shot(side.name, own.get((seed, prompt)), media) for side, own in zip(sides, clips)]
        takes.append((prompt, seed, [_without_credentials(shot) for shot in shots]))
    return takes


def _without_credentials(shot: Shot) -> Shot:
    return replace(shot, video=storage.public_text(shot.video)) if isinstance(shot.video, str) else shot


def _photos(sides: Sequence[Side], names: Sequence[str], media: Media) -> dict[str, list[str]]:
    """Return the people's readable photos as data URIs. Only a run knows of take-downs, so it takes precedence."""
    runs = [side.run for side in sides if side.run]
    if not runs:
        manifests = [side.setup.manifest for side in sides if side.setup and side.setup.manifest]
        return _photos_of_manifest(manifests[0], names) if manifests else {}
    photos = {}
    for name in names:
        with suppress(MagicIDError):
            uris = allowed_copies(runs[0].location, runs[0].identity(name))[:_PHOTOS_PER_PERSON]
            photos[name] = [photo for uri in uris if (photo := media.photo(runs[0].path(uri)))]
    return photos


def _photos_of_manifest(manifest: str, names: Sequence[str]) -> dict[str, list[str]]:
    try:
        rows, _ = read_manifest(manifest)
    except MagicIDError:  # It may be on the machine that evaluated the clips.
        return {}
    limits = Identities.model_validate({"require_consent": False})  # A withdrawal still counts.
    photos: dict[str, list[str]] = {}
    for row in rows:
        name = ids.known_as(row.id, names)
        for location in row.photos[:_PHOTOS_PER_PERSON] if name in names else ():
            with suppress(MagicIDError):
                permission.check_consent(row, limits)
                pixels = decode_photo(read_bytes(location), location, limits)
                photos.setdefault(name, []).append(picture(Image.fromarray(pixels), PHOTO_SIDE))
    return photos
