"""Validate a request against the limits of the video model, and fill in the recipe's defaults."""

from __future__ import annotations

import secrets
from dataclasses import replace
from typing import NoReturn

from magicid import video_models
from magicid.errors import MagicIDError, RecipeError
from magicid.models.backbones.prompt_length import prompt_length
from magicid.recipe import Recipe
from magicid.videos._generation.options import VideoOptions
from magicid.videos._generation.request import InvalidRequest
from magicid.videos._generation.rules import RequestRules
from magicid.videos.joining import MAX_JOINED_FRAMES, check_length
from magicid.videos.prompt_hints import example_prompts, unknown_words, vocabulary_warning
from serve.api.errors import ApiError
from serve.api.schemas.limits import PromptLength, VideoDefaults, VideoLimits
from serve.api.schemas.video_request import CreateVideo
from serve.api.videos.quality import Qualities
from serve.schema import MAX_ADAPTERS, MAX_CANDIDATES, MAX_PEOPLE, MAX_SEED, MAX_TAKES, Source, VideoRequest
from serve.settings import ServeSettings

_SEEDS = 2**32


class Limits:
    """The defaults and upper bounds of a video request, derived from the recipe's sampling settings.

    Raises:
        RecipeError: The `max_frames` setting is below the shortest video that the model can generate, or
            `default_quality` is unavailable.
    """

    def __init__(self, recipe: Recipe, settings: ServeSettings) -> None:
        self._recipe = recipe
        self._model = video_models.get(recipe.backbone.kind)
        self._qualities = Qualities(recipe, settings.default_quality)
        steps = [recipe.sampling_for(quality).steps for quality in self._qualities.available]
        max_steps = max(settings.max_steps, *steps)
        try:
            self._rules = RequestRules(recipe, settings.max_frames, max_steps, self._qualities.default)
        except RecipeError as error:
            raise RecipeError(f"endpoint setting {error.problem}", error.action) from None

    def requests(self, body: CreateVideo, lora_scale: float = 1.0, source: Source | None = None) -> list[VideoRequest]:
        """Convert a request body to `body.n` complete video requests that differ only in their seed.

        Raises:
            ApiError: 400 if a field is out of range. The message gives the allowed values and never quotes a prompt.
        """
        self._qualities.check(body.quality)
        options = VideoOptions.model_construct(**body.model_dump(include=set(VideoOptions.model_fields)))
        try:
            request = self._rules.request(body.prompt, options, len(body.named_people), body.strangers)
        except InvalidRequest as error:
            raise ApiError(400, error.code, error.message, param=error.field) from None
        if source and source.kind == "video":
            if body.size != request.size:
                _reject("video", "has a size that this server no longer offers: start a new video")
            try:
                check_length(source.frames, request.frames)
            except MagicIDError as error:
                _reject("video", f"is too long: {error}")
        seeds = [secrets.randbelow(_SEEDS) for _ in range(body.n)]
        if body.seed is not None:
            seeds = [(body.seed + number) % (MAX_SEED + 1) for number in range(body.n)]
        return [replace(request, seed=seed, lora_scale=lora_scale, source=source) for seed in seeds]

    def describe(self) -> VideoLimits:
        """Return the limits and defaults that GET /v1/limits reports."""
        qualities = self._qualities
        sampling = self._recipe.sampling_for(qualities.default)
        defaults = VideoDefaults(
            num_frames=min(sampling.frames, self._rules.frames[-1]),
            fps=sampling.fps,
            size=f"{sampling.width}x{sampling.height}",
            num_inference_steps=sampling.steps,
            guidance_scale=sampling.guidance_scale,
            steering=sampling.steering,
            quality=qualities.default,
        )
        return VideoLimits(
            num_frames=list(self._rules.frames),
            max_total_frames=MAX_JOINED_FRAMES,
            max_inference_steps=self._rules.max_steps,
            max_takes=MAX_TAKES,
            max_candidates=MAX_CANDIDATES,
            max_adapters=MAX_ADAPTERS,
            max_people=MAX_PEOPLE,
            negative_prompt=self._model.uses_negative(sampling),
            qualities=list(qualities.available),
            by_quality={quality: qualities.settings(quality) for quality in qualities.available},
            defaults=defaults,
            draws_people_separately=bool(self._recipe.backbone.person_width),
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


def _reject(field: str, message: str) -> NoReturn:
    raise ApiError(400, "invalid_value", f"{field} {message}", param=field)
