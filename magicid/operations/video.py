"""Generates one video from a published adapter in this process, without Ray or the endpoint."""

from __future__ import annotations

import logging
import posixpath
import tempfile
from collections.abc import Collection, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from magicid import adapters, storage
from magicid.adapters import provenance, refusals
from magicid.backbones import base_sha256, load_backbone
from magicid.clips import distillation
from magicid.clips.delivery import encode_for_delivery
from magicid.devices import device_name
from magicid.errors import MagicIDError
from magicid.machine import local_gpus
from magicid.operations.prompt_hints import unknown_words, vocabulary_warning
from magicid.operations.video_start import FirstFrameLoader, VideoStart
from magicid.out_of_memory import explained
from magicid.people.taken_down import load_identity
from magicid.planning import fitting
from magicid.planning.detection import other_programs, usable_gib
from magicid.planning.memory import Replica
from magicid.planning.sizes import sizes
from magicid.recipe import FAST, STANDARD, Quality, Recipe
from magicid.runs.directory import Run

if TYPE_CHECKING:
    from magicid.backbones.mixed_lora import LoraWeights
    from magicid.backbones.pipeline import PipelineBackbone
    from magicid.clips.steering import Steering

_log = logging.getLogger(__name__)


def generate_video(
    run: str,
    identity: str,
    prompt: str,
    out: str,
    seed: int,
    overrides: dict[str, Any],
    device: str,
    quality: Quality = STANDARD,
    photo: str | None = None,
    continue_video: str | None = None,
    people: Sequence[str | None] | None = None,
) -> None:
    """Generate a video and write it to `out`. `magicid.api.generate` documents the arguments and errors."""
    if not prompt.strip():
        raise MagicIDError("the prompt is empty", 'describe the video, as in "a person walks on the beach"')
    if not out.lower().endswith(".mp4"):
        raise MagicIDError(f"the output {storage.public_name(out)} is not an MP4 file", "give a name that ends in .mp4")
    if not 0 <= seed < 2**63:
        raise MagicIDError(f"the seed {seed} is out of range", "give a seed from 0 to 2**63 - 1")
    if quality not in (STANDARD, FAST):
        raise MagicIDError(f"there is no quality {quality!r}", f"give {STANDARD} or {FAST}")
    if people is not None:
        _check_people(people, identity, photo, continue_video)
    places = [None if name is None else adapters.resolve(run, name) for name in people or [identity]]
    named = [adapter for adapter in places if adapter]
    for adapter in named:
        refusals.check(adapter.location)
    storage.check_writable(posixpath.dirname(out) or ".")
    recipe, device = Run(run).recipe().with_overrides(overrides), device_name(device)
    start = _start(recipe, Run(run), named[0].identity_id, overrides, photo, continue_video)
    if start:
        recipe = recipe.with_overrides(start.overrides)
    if warning := vocabulary_warning(unknown_words(recipe, prompt)):
        _log.warning("%s", warning)
    if quality == FAST:
        distillation.check(recipe)
    else:
        recipe = recipe.without_fast_mode()  # so that no GPU memory is planned for it
    alphas = {adapter.weights: adapters.verify(adapter.location, base_sha256(recipe))["alpha"] for adapter in named}
    if device.startswith("cuda"):
        recipe = _fit_to_gpu(recipe, int(device.partition(":")[2] or 0), overrides)

    with explained("generation", recipe):
        backbone = load_backbone(recipe, device=device, only_clips=True)
        if quality == FAST:
            backbone.load_distillation(distillation.load(recipe, backbone.transformer))
        loras = {weights: _load_adapter(backbone, weights, alpha) for weights, alpha in alphas.items()}
        backbone = backbone.with_quality(quality)
        steering = _steering(backbone, Run(run), [each.identity_id if each else None for each in places], seed)
        side_by_side = [loras[each.weights] if each else None for each in places] if people else []
        if not people:
            _apply_adapter(backbone, loras[named[0].weights])
        latents = backbone.sample([prompt], [seed], side_by_side, steering, first_frames=[start.frame] if start else [])
    with explained("decoding", recipe):
        frames = backbone.decode(latents)[0]
    for adapter in named:
        refusals.check(adapter.location)  # the person may have withdrawn during the minutes of sampling
    video = encode_for_delivery(frames, recipe.sampling.fps, after=start.video if start else b"")
    storage.write_bytes(out, _signed(video, recipe, "+".join(adapter.version for adapter in named), start))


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


def _fit_to_gpu(recipe: Recipe, index: int, explicit: Collection[str]) -> Recipe:
    """Return the recipe with the memory-saving settings for one of this machine's GPUs. Raises MagicIDError."""
    # CUDA and nvidia-smi may number different GPU models differently, so the other GPUs' sizes count too.
    gpus = [gpu if number == index else replace(gpu, used_gib=0.0) for number, gpu in enumerate(local_gpus())]
    if not (gpu_gib := usable_gib(recipe, gpus, trains=False)):
        return recipe
    if held := other_programs(recipe, gpus):
        _log.warning("%s", held)
    fit = fitting.require_fit(recipe, sizes(recipe), gpu_gib, explicit=explicit, replica=Replica(cache_bytes=0))
    _log.warning("%s", fit.summary())
    return fit.recipe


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


def _load_adapter(backbone: PipelineBackbone, weights: str, alpha: float) -> LoraWeights:
    from magicid.backbones.mixed_lora import LoraWeights

    return LoraWeights.from_published(adapters.load(weights), alpha, backbone.transformer)


def _apply_adapter(backbone: PipelineBackbone, lora: LoraWeights) -> None:
    """Apply an adapter as the endpoint does. PEFT cannot load imported LoRAs that change biases or norms."""
    from magicid.backbones.mixed_lora import MixedLora

    MixedLora(backbone.transformer, ".*").set_rows([[lora]])


def _steering(backbone: PipelineBackbone, run: Run, people: Sequence[str | None], seed: int) -> list[Steering]:
    """Return the guidance that steers sampling toward the named people's faces, as a list with one element.

    The list is empty if the recipe disables steering, or if the run has no face embeddings that may still be used.
    """
    from magicid.clips.steering import Steerer

    recipe = backbone.recipe
    if not recipe.sampling.steering:
        return []
    references: dict[str | None, list[list[float]]] = {}
    for identity_id in filter(None, people):
        person = load_identity(run.location, identity_id)
        if not person or not person.references:
            _log.warning("The video is not steered, because the run has no photos of %s.", identity_id)
            return []
        references[identity_id] = person.references
    return [Steerer(backbone).clip([references.get(name) for name in people], recipe.sampling.steering, seed)]


def _signed(video: bytes, recipe: Recipe, version: str, start: VideoStart | None = None) -> bytes:
    """Return the video with signed metadata that marks it as AI-generated, as the endpoint does.

    The signature uses a throwaway self-made certificate, so verifiers will not trust the signer.
    """
    claim = provenance.Claim(recipe.name, base_sha256(recipe), version, datetime.now(UTC).isoformat(timespec="seconds"))
    if start:
        claim = replace(claim, source_kind="video" if start.video else "photo", source_sha256=start.sha256)
    if start and start.video and (earlier := provenance.read(start.video).claim):
        source = provenance.Part("video", start.sha256, earlier.video_id, earlier.adapter_version)
        claim = replace(claim, parts=(*earlier.known_parts, source))
    with tempfile.TemporaryDirectory() as folder:
        return provenance.sign(video, claim, provenance.Signer.self_made(f"{folder}/certificate"))
