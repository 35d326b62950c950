"""The options of a video request, with the bounds that hold for every video model.

Up to `candidates` clips are generated until a face recogniser verifies the person in one. With `require_verified`, the
video fails if no clip is verified. `steering` is the strength with which denoising is guided toward the person's face.
"""

from __future__ import annotations

from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field

from magicid.recipe import Quality
from magicid.videos._generation.request import MAX_CANDIDATES, MAX_SEED

MAX_PROMPT = 4000  # in characters; text encoders accept only a few hundred tokens
MAX_OVERSHOOT = 4  # a request may exceed the model's length or size by this factor and gets the nearest supported value

Seconds = Annotated[str, Field(max_length=20, coerce_numbers_to_str=True)]
Size = Annotated[str, Field(pattern=r"^[0-9]{1,5}x[0-9]{1,5}$")]
Count = Annotated[int, Field(ge=1, le=100_000)]
Fps = Annotated[int, Field(ge=1, le=60)]
GuidanceScale = Annotated[float, Field(ge=1, le=30)]
Seed = Annotated[int, Field(ge=0, le=MAX_SEED)]
CandidateCount = Annotated[int, Field(ge=1, le=MAX_CANDIDATES)]
SteeringStrength = Annotated[float, Field(ge=0, le=1)]


class VideoOptions(BaseModel):
    """The fields of POST /v1/videos that decide how a video is sampled. None stands for the recipe's default."""

    model_config = ConfigDict(extra="forbid", allow_inf_nan=False, frozen=True)

    seed: Seed | None = None
    size: Size | None = None
    seconds: Seconds | None = None
    num_frames: Count | None = None
    fps: Fps | None = None
    quality: Quality | None = None
    candidates: CandidateCount = 1
    require_verified: bool = False
    steering: SteeringStrength | None = None
    negative_prompt: Annotated[str, Field(max_length=MAX_PROMPT)] | None = None
    num_inference_steps: Count | None = None
    guidance_scale: GuidanceScale | None = None
