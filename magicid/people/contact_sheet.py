"""Build an HTML contact sheet that shows which photos a run would train on, and why it would skip the others.

The photos go through `check_identity`, exactly as in a run. Only thumbnails are kept.
"""

from __future__ import annotations

import base64
import functools
import io
import multiprocessing
import os
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from dataclasses import dataclass, field
from pathlib import Path

import jinja2
from PIL import Image

from magicid.clips.prompts import for_class
from magicid.errors import IdentityError, MagicIDError
from magicid.models.locations import resolve
from magicid.people.identities import check_identity, is_about_captions
from magicid.people.images.photo_choice import is_about_collection
from magicid.people.images.photos import read_image
from magicid.people.manifests import ManifestRow
from magicid.people.segmentation.masking import is_about_masks
from magicid.people.segmentation.masks import read_mask
from magicid.recipe import Recipe
from magicid.rewards.identity import IdentityReward
from magicid.schema import Rejected
from magicid.storage import join, public_text
from magicid.utils import machine

SHOWN = 1000  # The maximum number of people on the page; browsers cannot handle more.
_THUMBNAIL_HEIGHT = 144  # pixels
_MASKED_COLOUR = (40, 90, 200)  # covers the parts of a photo that SFT does not learn
_MASKED_OPACITY = 0.85
_MAX_SEGMENTERS = 4  # Each takes about 1.8 GiB of memory, and can use several cores.
_MAX_CAPTION_WARNINGS = 20  # in the terminal, where they must not bury the other warnings
_UNCAPTIONED = (
    "photos without captions can put their background into the videos; "
    "set sft.auto_caption=true, or run `magicid identities caption`"
)


@dataclass(frozen=True)
class CheckedPerson:
    """The result of checking one person: JPEG thumbnails of the usable photos, or a `problem` and its `action`."""

    id: str
    owner: str
    photos: list[bytes] = field(default_factory=list)
    captions: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    problem: str = ""
    action: str = ""
    originals: list[str] = field(default_factory=list)  # SHA-256 of the photos' files
    masks: list[bytes] = field(default_factory=list)  # JPEG thumbnails; empty for a photo without a mask


def default_workers(recipe: Recipe) -> int:
    """Return the number of processes that check photos on this machine, unless the user chooses one."""
    cores = machine.cpus()
    return min(cores, _MAX_SEGMENTERS) if recipe.uses_segmenter else cores


def main_warnings(people: Sequence[CheckedPerson]) -> list[str]:
    """Return the warnings that a user should see without opening the page. Equal warnings are merged."""
    kinds = (is_about_collection, is_about_masks, is_about_captions)
    ids: dict[str, list[str]] = {}
    for person in people:
        for warning in person.warnings:
            if any(is_kind(warning) for is_kind in kinds) or warning == _UNCAPTIONED:
                ids.setdefault(warning, []).append(person.id)
    omitted = set(list(filter(is_about_captions, ids))[_MAX_CAPTION_WARNINGS:])
    lines = [
        f"{first} and {len(others)} more: {warning}" if others else f"{first}: {warning}"
        for warning, (first, *others) in ids.items()
        if warning not in omitted
    ]
    return [*lines, f"about captions: the page has {len(omitted)} more"] if omitted else lines


def check_people(rows: Sequence[ManifestRow], recipe: Recipe, workers: int) -> Iterator[CheckedPerson]:
    """Check the photos of each row in a pool of `workers` processes, and yield the results in row order.

    Raises:
        RewardError: The recipe's face recogniser cannot be loaded.
        IdentityError: A worker process died, because of a photo or because memory ran out.
    """
    context = multiprocessing.get_context("spawn")  # a fork would inherit the threads of the libraries
    with ProcessPoolExecutor(workers, context, _share_cores, (workers,)) as pool:
        try:
            yield from pool.map(_check_row, rows, [recipe] * len(rows))
        except BrokenProcessPool as error:
            raise IdentityError(
                "a worker process died while checking photos", "try fewer --workers: each photo needs up to a gigabyte"
            ) from error


def page(
    people: Sequence[CheckedPerson], rejected: Sequence[Rejected], recipe: str, prompt_warnings: Sequence[str] = ()
) -> str:
    """Render the contact sheet as one self-contained HTML page.

    Args:
        rejected: The manifest rows that could not be read, and are therefore missing from `people`.
        recipe: The name of the recipe that the photos were checked with.
        prompt_warnings: The findings about the recipe's prompt file.
    """
    template = Path(__file__).with_name("contact_sheet.html.jinja").read_text(encoding="utf-8")
    environment = jinja2.Environment(autoescape=True, undefined=jinja2.StrictUndefined)
    environment.filters["picture"] = lambda data: f"data:image/jpeg;base64,{base64.b64encode(data).decode()}"
    used = [person for person in people if not person.problem]
    failed = [Rejected("identity", person.id, person.problem, person.action) for person in people if person.problem]
    return environment.from_string(template).render(
        used=used[:SHOWN],
        more=len(used[SHOWN:]),
        total=len(people) + len(rejected),
        count=len(used),
        rejected=[*rejected, *failed][:SHOWN],
        recipe=recipe,
        prompt_warnings=prompt_warnings,
    )


def _share_cores(workers: int) -> None:
    """Limit the segmenter's threads to this worker's share of the cores. torch reads the variable on import."""
    os.environ.setdefault("OMP_NUM_THREADS", str(max(1, machine.cpus() // workers)))


def _check_row(row: ManifestRow, recipe: Recipe) -> CheckedPerson:
    faces = load_face_reader(recipe)
    with tempfile.TemporaryDirectory() as run:
        try:
            person = check_identity(row, recipe, faces, None, run)
        except MagicIDError as error:
            return CheckedPerson(row.id, row.owner, problem=public_text(error.problem), action=error.action)
        photos = [_thumbnail(join(run, photo)) for photo in person.photos]
        masks = [
            _thumbnail(join(run, photo), join(run, mask)) if mask else b""
            for photo, mask in zip(person.photos, person.masks)
        ]
    captions = [for_class(caption, person.class_word) for caption in person.captions]
    sft = recipe.for_identity(row.overrides).sft
    warnings = list(person.warnings)
    if sft.captions and not sft.auto_caption and not all(captions):
        warnings.append(_UNCAPTIONED)
    return CheckedPerson(row.id, row.owner, photos, captions, warnings, originals=person.originals, masks=masks)


def load_face_reader(recipe: Recipe) -> IdentityReward:
    """Load the recipe's face models on the CPU, once per process. Raises MagicIDError if they cannot be loaded."""
    return _load_face_reader(
        recipe.rewards.identity, recipe.rewards.detection_size, recipe.identities.detection_threshold
    )


@functools.cache
def _load_face_reader(model: str, size: int, threshold: float) -> IdentityReward:
    return IdentityReward.from_pretrained(resolve(model), detection_size=size, detection_threshold=threshold)


def _thumbnail(location: str, mask_location: str = "") -> bytes:
    photo = Image.fromarray(read_image(location))
    if mask_location:
        covered = Image.blend(photo, Image.new("RGB", photo.size, _MASKED_COLOUR), _MASKED_OPACITY)
        photo = Image.composite(photo, covered, Image.fromarray(read_mask(mask_location)))
    photo.thumbnail((4 * _THUMBNAIL_HEIGHT, _THUMBNAIL_HEIGHT))
    data = io.BytesIO()
    photo.save(data, "JPEG", quality=80)
    return data.getvalue()
