"""Checks a request's options against the limits of the video model, and fills in the recipe's defaults."""

from __future__ import annotations

import math
from typing import NoReturn

from magicid import video_models
from magicid.errors import RecipeError
from magicid.models.backbones.prompt_length import prompt_length
from magicid.recipe import FAST, STANDARD, Quality, Recipe, Sampling
from magicid.videos._generation.options import MAX_OVERSHOOT, VideoOptions
from magicid.videos._generation.request import InvalidRequest, VideoRequest
from magicid.videos.prompt_hints import unknown_words

# the sizes and durations in the `openai` client's type definitions
_CLIENT_SIZES = ("1280x720", "720x1280", "1792x1024", "1024x1792")
_CLIENT_SECONDS = (4, 8, 12, 16, 20)
_MAX_LISTED_VALUES = 20  # error messages abbreviate longer lists of allowed values


class RequestRules:
    """The defaults and upper bounds of a video request.

    Args:
        max_frames: The length of the longest video. 0 uses the recipe's frame count.
        max_steps: The highest number of denoising steps.

    Attributes:
        frames: The supported frame counts.

    Raises:
        RecipeError: `max_frames` is below the shortest video that the model can generate.
    """

    def __init__(self, recipe: Recipe, max_frames: int, max_steps: int, default_quality: Quality = STANDARD) -> None:
        self._recipe = recipe
        self._sampling = recipe.sampling
        self._default_quality = default_quality
        self._model = video_models.get(recipe.backbone.kind)
        self.max_steps = max_steps
        step = self._model.frame_step  # the shortest video has two latent frames
        self.frames = range(1 + step, (max_frames or recipe.sampling.frames) + 1, step)
        if not self.frames:
            raise RecipeError(f"max_frames: {max_frames}", f"use {1 + step} or more")

    def request(self, prompt: str, options: VideoOptions, people: int, strangers: tuple[int, ...]) -> VideoRequest:
        """Return the complete request. `VideoRequest` describes `people` and `strangers`. The default seed is 0.

        Raises:
            InvalidRequest: A field is out of range. The message gives the allowed values and never quotes a prompt.
            RecipeError: The request is fast, but the recipe has no such mode.
        """
        quality = self._choose_quality(options)
        sampling = self._recipe.sampling_for(quality)
        fps = options.fps or sampling.fps
        frames = self._resolve_frames(options, fps)
        height, width = self._resolve_size(options.size, people + len(strangers))
        steps = options.num_inference_steps or sampling.steps
        if steps > self.max_steps:
            _reject("num_inference_steps", f"must be at most {self.max_steps}")
        guidance = sampling.guidance_scale if options.guidance_scale is None else options.guidance_scale
        guided = sampling.model_copy(update={"guidance_scale": guidance, "steps": steps})
        if options.negative_prompt and not self._model.uses_negative(guided):
            _reject("negative_prompt", "has no effect: this base model runs without classifier-free guidance")
        for field, text in (("prompt", prompt), ("negative_prompt", options.negative_prompt)):
            if text and (length := prompt_length(self._recipe, text)).too_long:
                _reject(field, f"{length}: {self._shortening_advice(text)}")
        return VideoRequest(
            prompt=prompt,
            frames=frames,
            height=height,
            width=width,
            fps=fps,
            steps=steps,
            guidance_scale=guidance,
            seed=options.seed or 0,
            negative_prompt=options.negative_prompt or None,
            people=people,
            strangers=strangers,
            candidates=options.candidates,
            require_verified=options.require_verified,
            steering=sampling.steering if options.steering is None else options.steering,
            quality=quality,
            cost=self._cost(quality, guided),
        )

    def _choose_quality(self, options: VideoOptions) -> Quality:
        """Return the quality of a request, and reject a fast one that conflicts with another field.

        A request that omits `quality` but sets sampling fields that fast mode fixes is standard. Such clients therefore
        keep working when the operator makes fast mode the default.
        """
        if (options.quality or self._default_quality) == STANDARD:
            return STANDARD
        fixed = self._recipe.sampling_for(FAST)
        conflicts = {
            field: f"must be {value:g}"
            for field, value in (("num_inference_steps", fixed.steps), ("guidance_scale", fixed.guidance_scale))
            if getattr(options, field) not in (None, value)
        }
        if options.negative_prompt and not self._model.uses_negative(fixed):
            conflicts["negative_prompt"] = "has no effect"
        if conflicts and options.quality == FAST:
            field, problem = next(iter(conflicts.items()))
            _reject(field, f"{problem} with quality `fast`: omit it, or request `standard`")
        return STANDARD if conflicts else FAST

    def _cost(self, quality: Quality, sampling: Sampling) -> float:
        """Return the cost of one clip that is sampled with these settings, in steps of a default standard video.

        Only a fast clip is also charged for decoding, because that can be a large part of its cost.
        """
        decoding = self._model.decoding_passes if quality == FAST else 0.0
        passes = sampling.steps * self._model.passes_per_step(sampling) + decoding
        return passes / self._model.passes_per_step(self._recipe.sampling)

    def _shortening_advice(self, text: str) -> str:
        """Return the next action for a prompt that is too long, without quoting it."""
        if unknown_words(self._recipe, text):
            return "shorten it, or replace the words that the model does not know, which take several tokens each"
        return "shorten it"

    def _resolve_frames(self, options: VideoOptions, fps: int) -> int:
        """Return the frame count: `num_frames` if given, or else the supported count that is nearest to `seconds`."""
        if options.num_frames is not None and options.num_frames not in self.frames:
            _reject("num_frames", f"must be {_one_of([str(n) for n in self.frames])}")
        if options.seconds is None:
            return options.num_frames or min(self._sampling.frames, self.frames[-1])
        seconds = _parse_seconds(options.seconds)
        requested_frames = seconds * fps
        if not 0 < requested_frames <= MAX_OVERSHOOT * self.frames[-1] and seconds not in _CLIENT_SECONDS:
            longest = f"{self.frames[-1] / fps:g} at {fps} fps"
            _reject(
                "seconds",
                f"must be a number above 0 and at most {MAX_OVERSHOOT} times the model's longest clip, {longest}",
            )
        frames = min(self.frames, key=lambda possible: abs(possible - requested_frames))
        if options.num_frames not in (None, frames):
            _reject(
                "num_frames",
                f"and seconds differ: {options.seconds} s at {fps} fps is {frames} frames; send only one of them",
            )
        return frames

    def _resolve_size(self, size: str | None, people: int = 0) -> tuple[int, int]:
        """Return the supported (height, width) in pixels that is nearest to `size` in both aspect ratio and area.

        `people` is the number of people shown side by side, or 0 for an ordinary video. If it is not 0 and the recipe
        sets `backbone.person_width`, `size` is ignored and each person gets that width.
        """
        sampling = self._sampling
        step = self._model.pixel_step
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
    raise InvalidRequest(field, f"{field} {message}")
