"""The video model and how it samples."""

from __future__ import annotations

from typing import Any, Literal

import pydantic
from pydantic import Field

from magicid import video_models
from magicid.recipe.section import Section

SAVINGS = ("storage_dtype", "attention", "compile", "cache")  # keys of `backbone` that make a forward cheaper


ATTENTION = (  # diffusers' names, of AttentionBackendName, for NVIDIA's cards and CPUs
    "native", "_native_cudnn", "_native_efficient", "_native_flash", "_native_math", "flex", "xformers",
    "flash", "flash_hub", "flash_varlen", "flash_varlen_hub", "flash_4_hub",
    "_flash_3", "_flash_varlen_3", "_flash_3_hub", "_flash_3_varlen_hub",
    "sage", "sage_hub", "sage_varlen", "sage_blackwell_hub",
)  # fmt: skip

FACE_WORLD_PERSON = 48  # px: `person_width` of the shipped model

OPTIONAL = (*SAVINGS, "tile_vae", "person_width")  # keys of `backbone` that a stored recipe omits unless they are used


class Backbone(Section):
    """The text-to-video model."""

    kind: str = Field(
        description="the video model, by its name in magicid/video_models",
        json_schema_extra={"enum": list(video_models.known())},
    )
    path: str = Field(description="a diffusers pipeline folder, or world:video for the shipped face-world model")
    dtype: Literal["float32", "bfloat16", "float16"] = Field("bfloat16", description="of the frozen model")
    prompt_template: str | None = Field(None, description="text around the prompt, with {}; null: the pipeline's own")
    max_sequence_length: int = Field(256, ge=8, le=1024, description="text tokens; not given: the model's own")
    licence: str = Field("", description="what a user must accept, shown by `magicid check`; not given: the model's")
    storage_dtype: Literal["", "float8"] = Field(
        "",
        description="float8 stores the frozen transformer in half the memory and changes results. Empty uses `dtype`. "
        "If not given, float8 is the last resort for a small GPU.",
    )
    tile_vae: bool = Field(
        False,
        description="Encode and decode Wan clips in overlapping tiles, which changes pixels slightly. HunyuanVideo "
        "always uses tiles. If not given, it is enabled when the GPU requires it.",
    )
    attention: str = Field(
        "",
        description="diffusers' attention backend, such as _native_cudnn; empty: diffusers' own choice. Those of sage "
        "and _flash serve clips alone; those of _hub are fetched, where HF_HUB_OFFLINE is 0",
        json_schema_extra={"enum": ["", *ATTENTION]},
    )
    compile: bool = Field(
        False,
        description="torch.compile of the repeated blocks, for clips; never while training. Needs a C compiler, and "
        "minutes for the first clip",
    )
    cache: Literal["", "first-block"] = Field(
        "", description="first-block: steps that change little reuse the last one's blocks, for the run's clips"
    )
    person_width: int = Field(
        0,
        ge=0,
        multiple_of=16,
        description="px: the model knows pictures of one person, so wide, and a clip of several is as many times as "
        "wide; 0: its pictures have room for several; not given: the shipped model's own",
    )

    @pydantic.field_validator("kind")
    @classmethod
    def _is_known(cls, value: str) -> str:
        if value not in video_models.known():
            raise ValueError(f"must be one of {', '.join(video_models.known())}")
        return value

    @pydantic.field_validator("prompt_template")
    @classmethod
    def _has_a_place(cls, value: str | None) -> str | None:
        try:
            has_place = value is None or "\0" in value.format("\0")
        except (LookupError, ValueError):
            has_place = False
        if not has_place:
            raise ValueError("must have {} where the prompt goes, and no other braces")
        return value

    @pydantic.field_validator("attention")
    @classmethod
    def _is_a_backend(cls, value: str) -> str:
        if value and value not in ATTENTION:
            raise ValueError(f"must be empty or one of {', '.join(ATTENTION)}")
        return value

    @pydantic.model_serializer(mode="wrap")
    def _without_unused(
        self, written: pydantic.SerializerFunctionWrapHandler, info: pydantic.SerializationInfo
    ) -> dict[str, Any]:
        """Leaves out the keys of OPTIONAL that are not used: recipes from before them keep their hashes and copies."""
        return {
            key: value for key, value in written(self).items() if value or key not in OPTIONAL or info.exclude_unset
        }

    def rounding(self) -> set[str]:
        """The keys that change a clip by no more than rounding, and may differ when a run goes on."""
        return {"compile"} if "sage" in self.attention else {"compile", "attention"}  # sage: 8 bits and less

    def of_clips(self) -> dict[str, Any]:
        """The settings on which a clip's id depends."""
        return self.model_dump(mode="json", exclude={"path", "person_width", *self.rounding()})


class Sampling(Section):
    """How clips are sampled. What is not given is as the video model's authors have it."""

    frames: int = Field(ge=5, description="4k+1")
    height: int = Field(ge=16, description="px, a multiple of 16")
    width: int = Field(ge=16, description="px, a multiple of 16")
    fps: int = Field(24, ge=1, le=60, description="frames per second")
    steps: int = Field(50, ge=1, description="denoising steps of a clip")
    guidance_scale: float = Field(
        6.0, ge=1, description="embedded guidance (Hunyuan) or true CFG where there is none (Wan)"
    )
    true_cfg_scale: float = Field(1.0, ge=1, description="1 is off: one forward per step")
    shift: float = Field(7.0, gt=0, description="flow-match timestep shift")
    steering: float = Field(
        0.0,
        ge=0,
        le=1,
        description="how far the endpoint moves a clip toward its people while it is made, by the gradient of "
        "`rewards.identity`; 0: not at all",
    )
    negative_prompt: str = Field("", description="what clips should not show, where the model is guided by two passes")

    @pydantic.field_validator("frames")
    @classmethod
    def _whole_latent_frames(cls, value: int) -> int:
        if value % 4 != 1:
            raise ValueError(f"must be 4k+1 (5, 9, 13, ...); the nearest is {4 * max(1, round((value - 1) / 4)) + 1}")
        return value

    @pydantic.field_validator("height", "width")
    @classmethod
    def _whole_patches(cls, value: int) -> int:
        if value % 16:  # 8 px per latent, 2 latents per patch; the pipelines take nothing else
            raise ValueError(f"must be a multiple of 16; the nearest is {16 * max(1, round(value / 16))}")
        return value
