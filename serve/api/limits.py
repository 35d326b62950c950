"""Validate a request against the limits of the video model, and fill in the recipe's defaults."""

from __future__ import annotations

import math
import secrets
from dataclasses import replace
from typing import NoReturn

from magicid import video_models
from magicid.backbones.prompt_length import prompt_length
from magicid.clips.joining import MAX_JOINED_FRAMES, check_length
from magicid.errors import MagicIDError, RecipeError
from magicid.operations.prompt_hints import example_prompts, unknown_words, vocabulary_warning
from magicid.recipe import Recipe
from serve.api.errors import ApiError
from serve.api.models import MAX_OVERSHOOT, CreateVideo, PromptLength, VideoDefaults, VideoLimits
from serve.api.quality import Qualities
from serve.schema import MAX_ADAPTERS, MAX_CANDIDATES, MAX_PEOPLE, MAX_SEED, MAX_TAKES, Source, VideoRequest
from serve.settings import ServeSettings

# the sizes and durations in the `openai` client's type definitions
_CLIENT_SIZES = ("1280x720", "720x1280", "1792x1024", "1024x1792")
_CLIENT_SECONDS = (4, 8, 12, 16, 20)
_MAX_LISTED_VALUES = 20  # error messages abbreviate longer lists of allowed values
_SEEDS = 2**32


class Limits:
    """The defaults and upper bounds of a video request, derived from the recipe's sampling settings.

    Raises:
        RecipeError: The `max_frames` setting is below the shortest video that the model can generate, or
            `default_quality` is unavailable.
    """

    def __init__(self, recipe: Recipe, settings: ServeSettings) -> None:
        self._recipe, self._sampling = recipe, recipe.sampling
        self._model = video_models.get(recipe.backbone.kind)
        self._qualities = Qualities(recipe, settings.default_quality)
        steps = [recipe.sampling_for(quality).steps for quality in self._qualities.available]
        self._max_steps = max(settings.max_steps, *steps)
        step = self._model.frame_step  # the shortest video has two latent frames
        self._frames = range(1 + step, (settings.max_frames or recipe.sampling.frames) + 1, step)
        if not self._frames:
            raise RecipeError(f"endpoint setting max_frames: {settings.max_frames}", f"use {1 + step} or more")

    def requests(self, body: CreateVideo, lora_scale: float = 1.0, source: Source | None = None) -> list[VideoRequest]:
        """Convert a request body to `body.n` complete video requests that differ only in their seed.

        Raises:
            ApiError: 400 if a field is out of range. The message gives the allowed values and never quotes a prompt.
        """
        quality = self._qualities.choose(body)
        sampling = self._recipe.sampling_for(quality)
        fps = body.fps or sampling.fps
        frames = self._resolve_frames(body, fps)
        height, width = self._resolve_size(body.size, len(body.people or ()))
        if source and source.kind == "video":
            if body.size != f"{width}x{height}":
                _reject("video", "has a size that this server no longer offers: start a new video")
            try:
                check_length(source.frames, frames)
            except MagicIDError as error:
                _reject("video", f"is too long: {error}")
        steps = body.num_inference_steps or sampling.steps
        if steps > self._max_steps:
            _reject("num_inference_steps", f"must be at most {self._max_steps}")
        guidance = sampling.guidance_scale if body.guidance_scale is None else body.guidance_scale
        guided = sampling.model_copy(update={"guidance_scale": guidance, "steps": steps})
        if body.negative_prompt and not self._model.uses_negative(guided):
            _reject("negative_prompt", "has no effect: this base model runs without classifier-free guidance")
        for field, text in (("prompt", body.prompt), ("negative_prompt", body.negative_prompt or "")):
            if (length := prompt_length(self._recipe, text)).too_long:
                _reject(field, f"{length}: {self._shortening_advice(text)}")
        seeds = [secrets.randbelow(_SEEDS) for _ in range(body.n)]
        if body.seed is not None:
            seeds = [(body.seed + number) % (MAX_SEED + 1) for number in range(body.n)]
        first = VideoRequest(
            prompt=body.prompt,
            frames=frames,
            height=height,
            width=width,
            fps=fps,
            steps=steps,
            guidance_scale=guidance,
            seed=seeds[0],
            negative_prompt=body.negative_prompt or None,
            lora_scale=lora_scale,
            people=len(body.named_people),
            strangers=body.strangers,
            candidates=body.candidates,
            require_verified=body.require_verified,
            steering=sampling.steering if body.steering is None else body.steering,
            quality=quality,
            cost=self._qualities.cost(quality, guided),
            source=source,
        )
        return [replace(first, seed=seed) for seed in seeds]

    def describe(self) -> VideoLimits:
        """Return the limits and defaults that GET /v1/limits reports."""
        qualities = self._qualities
        sampling = self._recipe.sampling_for(qualities.default)
        defaults = VideoDefaults(
            num_frames=min(sampling.frames, self._frames[-1]),
            fps=sampling.fps,
            size=f"{sampling.width}x{sampling.height}",
            num_inference_steps=sampling.steps,
            guidance_scale=sampling.guidance_scale,
            steering=sampling.steering,
            quality=qualities.default,
        )
        return VideoLimits(
            num_frames=list(self._frames),
            max_total_frames=MAX_JOINED_FRAMES,
            max_inference_steps=self._max_steps,
            max_takes=MAX_TAKES,
            max_candidates=MAX_CANDIDATES,
            max_adapters=MAX_ADAPTERS,
            max_people=MAX_PEOPLE,
            negative_prompt=self._model.uses_negative(sampling),
            qualities=list(qualities.available),
            by_quality={quality: qualities.settings(quality) for quality in qualities.available},
            defaults=defaults,
            example_prompts=example_prompts(self._recipe),
        )

    def count_tokens(self, text: str) -> PromptLength:
        """Return the number of tokens in `text`, the text encoder's limit, and the words that it does not know."""
        measured = prompt_length(self._recipe, text)
        unknown = unknown_words(self._recipe, text)
        return PromptLength(
            tokens=measured.tokens,
            limit=measured.limit,
            unknown_words=unknown,
            prompt_warning=vocabulary_warning(unknown),
        )

    def _shortening_advice(self, text: str) -> str:
        """Return the next action for a prompt that is too long, without quoting it."""
        if unknown_words(self._recipe, text):
            return "shorten it, or replace the words that the model does not know, which take several tokens each"
        return "shorten it"

    def _resolve_frames(self, body: CreateVideo, fps: int) -> int:
        """Return the frame count: `num_frames` if given, or else the supported count that is nearest to `seconds`."""
        if body.num_frames is not None and body.num_frames not in self._frames:
            _reject("num_frames", f"must be {_one_of([str(n) for n in self._frames])}")
        if body.seconds is None:
            return body.num_frames or min(self._sampling.frames, self._frames[-1])
        seconds = _parse_seconds(body.seconds)
        requested_frames = seconds * fps
        if not 0 < requested_frames <= MAX_OVERSHOOT * self._frames[-1] and seconds not in _CLIENT_SECONDS:
            longest = f"{self._frames[-1] / fps:g} at {fps} fps"
            _reject(
                "seconds",
                f"must be a number above 0 and at most {MAX_OVERSHOOT} times the model's longest clip, {longest}",
            )
        frames = min(self._frames, key=lambda possible: abs(possible - requested_frames))
        if body.num_frames not in (None, frames):
            _reject(
                "num_frames",
                f"and seconds differ: {body.seconds} s at {fps} fps is {frames} frames; send only one of them",
            )
        return frames

    def _resolve_size(self, size: str | None, people: int = 0) -> tuple[int, int]:
        """Return the supported (height, width) in pixels that is nearest to `size` in both aspect ratio and area.

        `people` is the number of people shown side by side, or 0 for an ordinary video. If it is not 0 and the recipe
        sets `backbone.person_width`, `size` is ignored and each person gets that width.
        """
        sampling, step = self._sampling, self._model.pixel_step
        if people and self._recipe.backbone.person_width:
            return sampling.height, self._recipe.width_for(people)
        if size is None:
            return sampling.height, sampling.width
        width, height = (int(side) for side in size.split("x"))
        max_pixels = sampling.height * sampling.width  # per frame
        longest = MAX_OVERSHOOT * max(sampling.height, sampling.width)
        if not width * height or (max(width, height) > longest and size not in _CLIENT_SIZES):
            _reject(
                "size",
                f"must be WIDTHxHEIGHT, with no side above {longest} ({MAX_OVERSHOOT} times the model's longer side)",
            )
        rounded = [max(step, step * round(side / step)) for side in (height, width)]
        if width == height:  # Unequal sides can come nearer in area, but they do not fit a square layout.
            side = min(rounded[0], math.isqrt(max_pixels) // step * step)
            return side, side
        possible = [
            (min(rounded[0], max_pixels // (step * candidate_width) * step), candidate_width)
            for candidate_width in range(step, min(rounded[1], max_pixels // step) + 1, step)
        ]
        return min(possible, key=lambda sides: math.log(sides[0] / height) ** 2 + math.log(sides[1] / width) ** 2)


def _parse_seconds(seconds: str) -> float:
    """Parse a number, returning NaN for invalid text so that the range check rejects it."""
    try:
        return float(seconds)
    except ValueError:
        return math.nan


def _one_of(values: list[str]) -> str:
    if len(values) > _MAX_LISTED_VALUES:
        return f"one of {', '.join(values[:3])}, ... {values[-1]}"
    return f"one of {', '.join(values)}" if len(values) > 1 else values[0]


def _reject(field: str, message: str) -> NoReturn:
    raise ApiError(400, "invalid_value", f"{field} {message}", param=field)
