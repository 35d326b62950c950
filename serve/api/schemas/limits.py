"""The bodies that describe the limits of a video request and the length of a prompt."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import BaseModel, ConfigDict, Field

from magicid.recipe import Quality
from serve.api.schemas.fields import PromptWarning, UnknownWords, constant
from serve.api.schemas.texts import Text
from serve.api.schemas.video_request import MAX_PROMPT


class VideoDefaults(BaseModel):
    """The values that POST /v1/videos uses for omitted fields."""

    num_frames: int = Field(description="The default number of frames.")
    fps: int = Field(description="The default playback rate in frames per second.")
    size: str = Field(description="The default frame size in pixels, as `WIDTHxHEIGHT`.")
    num_inference_steps: int = Field(description="The default number of denoising steps.")
    guidance_scale: float = Field(description="The default guidance scale.")
    candidates: int = Field(1, description="The default number of candidate clips.")
    steering: float = Field(0.0, description="The default steering strength.")
    quality: Quality = Field("standard", description="The default quality, to which the steps and the guidance refer.")


class QualitySettings(BaseModel):
    """The default sampling settings of one quality. Those of `fast` cannot be changed."""

    num_inference_steps: int = Field(description="The number of denoising steps.")
    guidance_scale: float = Field(description="The guidance scale.")
    negative_prompt: bool = Field(description="Whether `negative_prompt` has an effect at that guidance scale.")


class VideoLimits(BaseModel):
    """The values that POST /v1/videos accepts on this endpoint."""

    object: Literal["video.limits"] = constant("video.limits")
    num_frames: list[int] = Field(description="All supported values of `num_frames`.")
    max_total_frames: int = Field(description="The maximum number of frames of a video with its continuations.")
    max_inference_steps: int = Field(description="The maximum of `num_inference_steps`.")
    max_takes: int = Field(description="The maximum of `n`. The tenant's limit on unfinished videos also applies.")
    max_candidates: int = Field(description="The maximum of `candidates`.")
    max_adapters: int = Field(description="The maximum number of adapters per video, including the one in `model`.")
    max_people: int = Field(description="The maximum length of `people`.")
    negative_prompt: bool = Field(description="Whether `negative_prompt` has an effect at the default guidance scale.")
    qualities: list[Quality] = Field(description="The values of `quality` that this server offers.")
    by_quality: dict[Quality, QualitySettings] = Field(description="The sampling settings of each of them.")
    defaults: VideoDefaults = Field(description="The values used for omitted fields.")
    draws_people_separately: bool = Field(
        False, description="Whether each of several `people` follows the prompt as if alone, as in the face world."
    )
    example_prompts: list[str] = Field(
        description="Prompts that the video model understands. Each contains `{class_word}` for the person."
    )


class Prompt(BaseModel):
    """The body of POST /v1/prompts/length."""

    model_config = ConfigDict(extra="forbid")

    prompt: Annotated[Text, Field(max_length=MAX_PROMPT, description="The text whose tokens are counted.")]


class PromptLength(BaseModel):
    """The length of a prompt in tokens. POST /v1/videos rejects a prompt that exceeds the limit."""

    object: Literal["prompt.length"] = constant("prompt.length")
    tokens: int = Field(description="The number of tokens in the prompt.")
    limit: int = Field(description="The maximum number of tokens that the video model accepts.")
    unknown_words: UnknownWords = []
    prompt_warning: PromptWarning = None
