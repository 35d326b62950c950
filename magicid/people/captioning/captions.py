"""Caption reference photos with the vision-language model that also scores clips.

A caption determines what an adapter learns from a photo (docs/method.md): if the caption describes the scene, the
person is the only new information. scene_captions.py builds such a caption. A recipe with its own
`identities.caption_question`, as the face world's model needs, takes the model's whole answer instead.
"""

from __future__ import annotations

import dataclasses
import functools
import re
from collections.abc import Callable
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from magicid import video_models
from magicid.clips.framing import clip_size
from magicid.clips.mp4 import inflate_photo
from magicid.clips.prompts import PEOPLE, TOKEN, for_class
from magicid.errors import MagicIDError, PhotoError
from magicid.models.locations import resolve
from magicid.people.captioning._subject import find_subject
from magicid.people.captioning.scene_captions import is_usable, scene_caption
from magicid.people.images.photos import check_size, decode_photo, read_image
from magicid.people.lists.photo_files import file_size, read_bytes
from magicid.people.lists.rows import ManifestRow, record
from magicid.people.video_stills._listed_videos import is_video
from magicid.recipe import Recipe
from magicid.runs.directory import Run
from magicid.schema import Identity, Rejected
from magicid.storage import public_name

if TYPE_CHECKING:
    from magicid.rewards.semantics import SemanticsReward

__all__ = ["caption_identity", "caption_row", "load_model", "record", "with_token"]

_NO_ANSWER = "the captioning model gave no usable answer"
_WRITE_ACTION = "write the photo's caption yourself"


def load_model(recipe: Recipe, device: str) -> SemanticsReward:
    """Load the recipe's vision-language model onto a torch device.

    Raises:
        BackboneError: The model's folder does not exist or cannot be downloaded.
        RewardError: The folder cannot be loaded.
    """
    from magicid.rewards.semantics import SemanticsReward

    rewards = recipe.rewards
    return SemanticsReward.from_pretrained(resolve(rewards.semantics), frames=rewards.semantics_frames, device=device)


def caption_identity(person: Identity, run: Run, model: SemanticsReward, recipe: Recipe) -> Identity:
    """Return the person with a generated caption for each checked photo that has none.

    The model sees the run's cropped copies, which are also what training sees. `row_sha256` and `originals` still
    describe the manifest row as it was written, so the new captions do not make that row look changed.
    A photo without a usable answer keeps its empty caption, and gets a warning.

    Raises:
        StorageError: A photo's copy cannot be read.
        RewardError: The model fails.
    """
    captions = [
        caption or _caption(read_image(run.path(photo)), person.class_word, model, recipe)
        for photo, caption in zip(person.photos, person.captions, strict=True)
    ]
    warnings = [
        f"{_NO_ANSWER} about {photo}, so SFT uses sft.prompt; {_WRITE_ACTION}"
        for photo, caption in zip(person.photos, captions)
        if not caption
    ]
    return dataclasses.replace(person, captions=captions, warnings=person.warnings + warnings)


def caption_row(
    row: ManifestRow, model: SemanticsReward, recipe: Recipe, told: Callable[[], None] = lambda: None
) -> tuple[ManifestRow, list[Rejected]]:
    """Generate a caption for each photo in a manifest row that does not have one yet.

    Args:
        model: The vision-language model that is set in the recipe's `rewards.semantics`.
        told: A progress callback, called after each photo.

    Returns:
        The updated row, and the photos that could not be captioned, with reasons.
    """
    captions = []
    rejected = []
    for index, location in enumerate(row.photos):
        caption = row.captions[index] if row.captions else ""
        if not caption and not is_video(location):  # The job captions each of its stills.
            try:
                caption = _caption(_read_original(location, recipe), row.class_word, model, recipe)
                if not caption:
                    raise PhotoError(_NO_ANSWER, _WRITE_ACTION)
            except MagicIDError as error:
                rejected.append(Rejected("photo", public_name(location), error.problem, error.action))
        captions.append(caption)
        told()
    return dataclasses.replace(row, captions=captions), rejected


def with_token(caption: str, class_word: str) -> str:
    """Replace the noun for the person in a caption with the placeholder `{class_word}`.

    Only the sentence's subject is replaced, because other nouns name bystanders or things. If the subject is another
    word, the placeholder is a prefix.

    "An old man in a kitchen." becomes "An old {class_word} in a kitchen", and "A bride." becomes "A {class_word}: a
    bride".
    """
    caption = caption.strip().rstrip(".")
    excluded = {"woman": ("man", "boy"), "man": ("woman", "girl")}
    excluded |= {"girl": excluded["woman"], "boy": excluded["man"]}
    nouns = (class_word, *(word for word in PEOPLE if word not in excluded.get(class_word, ())))
    if subject := find_subject(caption, nouns):
        start, end = subject
        return caption[:start] + TOKEN + caption[end:]
    return f"A {TOKEN}: {re.sub('^(An?|The) ', lambda article: article[0].lower(), caption)}" if caption else ""


def _read_original(location: str, recipe: Recipe) -> NDArray[np.uint8]:
    name = "/".join(public_name(location).rsplit("/", 2)[-2:])
    check_size(file_size(location), name, recipe.identities)
    return decode_photo(read_bytes(location), name, recipe.identities)


def _caption(photo: NDArray[np.uint8], class_word: str, model: SemanticsReward, recipe: Recipe) -> str:
    sampling = recipe.sampling
    limits = recipe.identities
    step = video_models.get(recipe.backbone.kind).pixel_step
    size = clip_size(photo.shape[0], photo.shape[1], sampling.height, sampling.width, step)
    clip = inflate_photo(photo, recipe.rewards.semantics_frames, *size)
    if not limits.caption_question:
        return scene_caption(functools.partial(model.complete, clip[0]))
    answer = model.answer(clip, for_class(limits.caption_question, class_word), sampling.fps)
    return "" if limits.correct_captions and not is_usable(answer) else with_token(answer, class_word)
