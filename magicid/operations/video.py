"""Generates one video from a published adapter in this process, without Ray or the endpoint."""

from __future__ import annotations

import logging
import posixpath
from collections.abc import Collection, Sequence
from typing import Any

from magicid import adapters, storage
from magicid._faults import retry_outages
from magicid.adapters import AdapterRef, refusals
from magicid.clips import distillation
from magicid.errors import MagicIDError
from magicid.models.backbones import base_sha256
from magicid.operations.planning._machine import Machine
from magicid.operations.planning._memory import KnownVideos
from magicid.operations.video_start import FirstFrameLoader, VideoStart
from magicid.recipe import FAST, STANDARD, Quality, Recipe
from magicid.runs.directory import Run
from magicid.utils.devices import device_name
from magicid.videos._generation.class_words import ClassWords, fill_in
from magicid.videos._generation.defaults import with_video_overrides
from magicid.videos._generation.request import GenerationResult, PinnedAdapter, PinnedVideo, Source, VideoRequest
from magicid.videos._generation.safeguards import Safeguards, signer_from
from magicid.videos.prompt_hints import unknown_words, vocabulary_warning

_log = logging.getLogger(__name__)


def generate_video(
    run: str,
    identity: str,
    prompt: str,
    out: str,
    seed: int,
    overrides: dict[str, Any],
    device: str,
    quality: Quality | None = None,
    photo: str | None = None,
    continue_video: str | None = None,
    people: Sequence[str | None] | None = None,
    timestamp_url: str = "",
) -> None:
    """Generate a video and write it to `out`. `magicid.api.generate` documents the arguments and errors."""
    if not prompt.strip():
        raise MagicIDError("the prompt is empty", 'describe the video, as in "a person walks on the beach"')
    if not out.lower().endswith(".mp4"):
        raise MagicIDError(f"the output {storage.public_name(out)} is not an MP4 file", "give a name that ends in .mp4")
    if not 0 <= seed < 2**63:
        raise MagicIDError(f"the seed {seed} is out of range", "give a seed from 0 to 2**63 - 1")
    if quality not in (None, STANDARD, FAST):
        raise MagicIDError(f"there is no quality {quality!r}", f"give {STANDARD} or {FAST}")
    if people is not None:
        _check_people(people, identity, photo, continue_video)
    signer = signer_from(timestamp_url=timestamp_url)
    places = [None if name is None else adapters.resolve_usable_version(run, name) for name in people or [identity]]
    named = [adapter for adapter in places if adapter]
    for adapter in named:
        refusals.check(adapter.location)
    storage.check_writable(posixpath.dirname(out) or ".")
    recipe = with_video_overrides(Run(run).recipe(), overrides)
    quality = quality or recipe.default_quality
    device = device_name(device)
    start = _start(recipe, Run(run), named[0].identity_id, overrides, photo, continue_video)
    if start:
        recipe = recipe.with_overrides(start.overrides)
    if warning := vocabulary_warning(unknown_words(recipe, prompt)):
        _log.warning("%s", warning)
    if quality == FAST:
        distillation.check(recipe)
    else:
        recipe = recipe.without_fast_mode()  # so that no GPU memory is planned for it
    # A damaged adapter is reported before the model loads, which takes minutes.
    verified = {adapter.version: adapters.read_verified(adapter.location, base_sha256(recipe)) for adapter in named}
    video = _pinned_video(run, recipe, places, prompt, seed, quality, start)
    if device.startswith("cuda"):
        recipe = _fit_to_gpu(recipe, int(device.partition(":")[2] or 0), overrides, KnownVideos.of([video.request]))
    retry_outages(signer.probe)  # A wrong URL must not cost a video.

    from magicid.videos._generation.maker import VideoMaker  # Importing the model's libraries takes seconds.

    maker = VideoMaker(run, recipe, device, Safeguards(signer), step_cache=recipe.backbone.cache)
    with maker.prefetching(video, verified):
        made = maker.make(video, start.frame, start.video) if start else maker.make(video)
    video.check_permission(run)  # The person may have withdrawn during the generation.
    storage.write_bytes(out, made.mp4)
    _warn_about(made.result)


def _check_people(people: Sequence[str | None], identity: str, photo: str | None, video: str | None) -> None:
    if isinstance(people, str) or len(people) < 2 or identity not in people:
        raise MagicIDError(f"people must list {identity} and someone else", f"give a list such as {[identity, None]}")
    names = [name.partition("@")[0] for name in people if name is not None]
    if len(set(names)) < len(names):
        raise MagicIDError("people lists a person twice", "name each person once, and give None for a stranger")
    if photo is not None:
        raise MagicIDError("a photo shows one person", "leave out people or the photo")
    if video is not None and len(names) > 1:
        raise MagicIDError("a video of several named people cannot be continued here", "use the endpoint")


def _fit_to_gpu(recipe: Recipe, index: int, explicit: Collection[str], videos: KnownVideos | None = None) -> Recipe:
    """Return the recipe with the memory-saving settings for one of this machine's GPUs. Raises MagicIDError."""
    machine = Machine.local().alone_on(index)
    return machine.require_fit(recipe, explicit, videos or KnownVideos(), _log.warning, _log.warning).recipe


def _start(
    recipe: Recipe, run: Run, identity_id: str, overrides: dict[str, Any], photo: str | None, video: str | None
) -> VideoStart | None:
    """Return the verified start of the clip, or None for a clip from text alone."""
    if photo is not None and video is not None:
        raise MagicIDError("a clip cannot start from both a photo and a video", "give only one of them")
    if photo is not None:
        has_size = "sampling.height" in overrides or "sampling.width" in overrides
        return FirstFrameLoader(recipe, run, identity_id).from_photo(photo, keep_shape=not has_size)
    if video is None:
        return None
    start = FirstFrameLoader(recipe, run, identity_id).from_video(video)
    for key, value in start.overrides.items():
        if overrides.get(key, value) != value:
            raise MagicIDError(f"the video to continue has {key} = {value}, not {overrides[key]}", f"leave out {key}")
    return start


def _pinned_video(
    run: str,
    recipe: Recipe,
    people: Sequence[AdapterRef | None],
    prompt: str,
    seed: int,
    quality: Quality,
    start: VideoStart | None,
) -> PinnedVideo:
    """Return the video with the recipe's sampling settings. The endpoint's limits do not apply to them."""
    places = [PinnedAdapter(each.identity_id, each.version) if each else None for each in people]
    named = tuple(adapter for adapter in places if adapter)
    sampling = recipe.sampling_for(quality)
    words = ClassWords(run).of_places(places)
    request = VideoRequest(
        prompt=fill_in(recipe, prompt, words),
        negative_prompt=fill_in(recipe, sampling.negative_prompt, words),
        frames=sampling.frames,
        height=sampling.height,
        width=recipe.width_for(len(places)),
        fps=sampling.fps,
        steps=sampling.steps,
        guidance_scale=sampling.guidance_scale,
        seed=seed,
        people=len(named) if len(places) > 1 else 0,
        strangers=tuple(place for place, adapter in enumerate(places) if adapter is None),
        steering=sampling.steering,
        quality=quality,
        source=Source("video" if start.video else "photo", id="", uri="", sha256=start.sha256) if start else None,
    )
    return PinnedVideo(request, named)


def _warn_about(result: GenerationResult) -> None:
    if result.steering == "no_photos":
        _log.warning("The video is not steered, because the run has no photos of a person in it.")
    if result.verified is False:
        _log.warning("The video does not pass face verification (likeness %.2f). Try another seed.", result.likeness)
    elif result.duplicate_face:
        _log.warning("The video shows a person's face twice. Try another seed.")
