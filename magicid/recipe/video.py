"""Recipe sections for the video model and its sampling."""

from __future__ import annotations

from typing import Annotated, Any, Literal

import pydantic
from pydantic import Field

from magicid import video_models
from magicid.recipe.hashing import Hash, NotHashed, StoredIfUsed
from magicid.recipe.section import ImportingSection, Section
from magicid.video_models import external

SAVINGS = ("storage_dtype", "attention", "compile", "cache")  # keys of `backbone` that make a forward cheaper


ATTENTION = (  # the values of diffusers' AttentionBackendName that run on NVIDIA GPUs or CPUs
    "native",
    "_native_cudnn",
    "_native_efficient",
    "_native_flash",
    "_native_math",
    "flex",
    "xformers",
    "flash",
    "flash_hub",
    "flash_varlen",
    "flash_varlen_hub",
    "flash_4_hub",
    "_flash_3",
    "_flash_varlen_3",
    "_flash_3_hub",
    "_flash_3_varlen_hub",
    "sage",
    "sage_hub",
    "sage_varlen",
    "sage_blackwell_hub",
)

FACE_WORLD_PERSON = 48  # px: `person_width` of the shipped model
_DEMO_MODEL = "world:demo_video"  # unlike other checkpoints of its kind, it was trained with given first frames


def _attention_is_exact(backbone: Backbone) -> bool:
    return "sage" not in backbone.attention  # sage quantises to 8 bits


class Backbone(ImportingSection):
    """The text-to-video model."""

    kind: str = Field(
        description=f"The family of the video model: one of {', '.join(video_models.known())}, or the import path of a "
        "model in another package, as `package.module:MODEL`."
    )
    # A clip's id contains the hash of the weights instead of their path.
    path: Annotated[str, NotHashed(Hash.CLIP)] = Field(
        description="A diffusers pipeline folder, a Hugging Face repository or an object-store URL; `world:video` "
        "is the face world's model."
    )
    dtype: Literal["float32", "bfloat16", "float16"] = Field("bfloat16", description="Precision of the frozen model.")
    prompt_template: str | None = Field(
        None,
        description="Text around the prompt, with {} in its place. If not given, the pipeline's own template is used.",
    )
    max_sequence_length: int = Field(
        256, ge=8, le=1024, description="Maximum number of text tokens. If not given, it is the model's own limit."
    )
    licence: str = Field(
        "", description="Licence terms that `magicid check` shows. If not given, they are the model's."
    )
    storage_dtype: Annotated[Literal["", "float8"], StoredIfUsed()] = Field(
        "",
        description="float8 stores the frozen transformer in half the memory and changes results. Empty uses `dtype`. "
        "If not given, float8 is the last resort for a small GPU.",
    )
    tile_vae: Annotated[bool, StoredIfUsed()] = Field(
        False,
        description="Encode and decode Wan clips in overlapping tiles, which changes pixels slightly. HunyuanVideo "
        "always uses tiles. If not given, it is enabled when the GPU requires it.",
    )
    attention: Annotated[str, StoredIfUsed(), NotHashed(Hash.RUN | Hash.CLIP, when=_attention_is_exact)] = Field(
        "",
        description="A diffusers attention backend, such as `_native_cudnn`; empty lets diffusers choose. The "
        "`sage` and `_flash` backends are used only for generation. The `_hub` backends are downloaded "
        "and need HF_HUB_OFFLINE=0.",
        json_schema_extra={"enum": ["", *ATTENTION]},
    )
    compile: Annotated[bool | None, StoredIfUsed(), NotHashed(Hash.RUN | Hash.CLIP)] = Field(
        None,
        description="Compile the transformer's blocks with torch.compile, which needs a C compiler. If not given, a "
        "job on a GPU compiles for training and clip generation when that saves more time than it costs. The "
        "endpoint, batches and `magicid generate` compile only if this is true.",
    )
    cache: Annotated[Literal["", "first-block"], StoredIfUsed()] = Field(
        "",
        description="`first-block` reuses the previous step's block outputs when a step changes little. It applies "
        "to the standard clips of a run and of `magicid generate`, not to fast mode or the endpoint.",
    )
    person_width: Annotated[int, StoredIfUsed(), NotHashed()] = Field(
        0,
        ge=0,
        multiple_of=16,
        description="For a model that only knows pictures of one person: their width in pixels. A clip of several "
        "people is that many times as wide. 0 means that the model's pictures have room for several "
        "people.",
    )

    @pydantic.field_validator("kind")
    @classmethod
    def _is_known(cls, value: str) -> str:
        if value not in video_models.known() and not external.is_import_path(value):
            raise ValueError(f"must be one of {', '.join(video_models.known())}, or package.module:MODEL")
        return value

    @pydantic.field_validator("prompt_template")
    @classmethod
    def _has_a_place(cls, value: str | None) -> str | None:
        try:
            has_place = value is None or "\0" in value.format("\0")
        except AttributeError, LookupError, TypeError, ValueError:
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

    def _allowed_imports(self) -> list[str]:
        return [self.kind] if external.is_allowed(self.kind) else []

    def why_no_first_frame(self) -> str | None:
        """Return why this model cannot start a clip from a given frame, or None if it can."""
        model = video_models.get(self.kind)
        if model.takes_first_frame or self.path == _DEMO_MODEL:
            return None
        return f"this {model.title} checkpoint generates from text only, so it cannot start from a photo or a video"

    def rounding(self) -> set[str]:
        """Return the keys that affect a clip only through floating-point rounding.

        They may change when a run resumes.
        """
        return set(self._not_hashed(Hash.RUN)) - set(self._not_hashed(Hash.RECIPE))

    def of_clips(self) -> dict[str, Any]:
        """Return the settings of this section that are hashed into a clip's id, because they affect its content."""
        return self.hashed(Hash.CLIP)


class Sampling(Section):
    """How clips are sampled. A key that is not given has the value that the video model's authors use."""

    frames: int = Field(ge=5, description="Frames per clip, of the form 4k+1 for the built-in models.")
    height: int = Field(ge=16, description="Height in pixels, a multiple of 16 (32 for Wan 2.2 5B).")
    width: int = Field(ge=16, description="Width in pixels, a multiple of 16 (32 for Wan 2.2 5B).")
    fps: int = Field(24, ge=1, le=60, description="Frames per second.")
    steps: int = Field(50, ge=1, description="Denoising steps per clip.")
    guidance_scale: float = Field(
        6.0, ge=1, description="Embedded guidance for HunyuanVideo, or classifier-free guidance for Wan."
    )
    true_cfg_scale: float = Field(
        1.0,
        ge=1,
        description="Additional classifier-free guidance for HunyuanVideo. 1 disables it; a higher value doubles "
        "the forward passes.",
    )
    shift: float = Field(7.0, gt=0, description="Timestep shift of the flow-matching schedule.")
    steering: Annotated[float, NotHashed(Hash.RUN)] = Field(
        0.0,
        ge=0,
        le=1,
        description="Default strength with which the endpoint steers a video toward the person's face, using the "
        "gradient of `rewards.identity`. 0 disables it.",
    )
    negative_prompt: str = Field("", description="Negative prompt for classifier-free guidance.")

    @pydantic.field_validator("height", "width")
    @classmethod
    def _whole_patches(cls, value: int) -> int:
        if value % 16:  # 8 px per latent, 2 latents per patch; the pipelines take nothing else
            raise ValueError(f"must be a multiple of 16; the nearest is {16 * max(1, round(value / 16))}")
        return value
