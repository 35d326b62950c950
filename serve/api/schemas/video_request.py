"""The body of a request for a video."""

from __future__ import annotations

from typing import Annotated, Any, Literal, get_args

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, model_validator
from pydantic.json_schema import SkipJsonSchema

from magicid.recipe import Quality
from magicid.storage import sha256_json
from magicid.utils._strangers import STRANGER, is_stranger
from magicid.videos._generation import options
from magicid.videos._generation.options import MAX_OVERSHOOT, MAX_PROMPT
from serve.api.schemas.lora import Lora, Loras, flatten_any_of
from serve.api.schemas.texts import PLAIN, Name, PlainText, Text, from_json
from serve.schema import MAX_ADAPTERS, MAX_PEOPLE, MAX_TAKES

MAX_METADATA_KEYS = 16
MAX_METADATA_KEY = 64  # in characters
MAX_METADATA_VALUE = 512  # in characters


def _not_blank(text: str) -> str:
    if not text.strip():
        raise ValueError("must not be blank")
    return text


def _has_boolean(annotation: object) -> bool:
    """Return whether a type is or contains a boolean, as `bool | None` and `Literal[True]` do."""
    return annotation is bool or isinstance(annotation, bool) or any(map(_has_boolean, get_args(annotation)))


def _read_strangers(people: Any) -> Any:
    """Turn each stranger into None, and explain a list of which a client or a gateway has left only one entry."""
    if not isinstance(people, list):
        return people
    if len(people) == 1:
        raise ValueError(
            "needs at least 2 entries; form data drops null, and some gateways keep only a list's last entry, so send "
            f'JSON text such as ["ada", "{STRANGER}"]'
        )
    return [None if isinstance(name, str) and is_stranger(name) else name for name in people]


People = Annotated[
    list[Name | None],
    Field(min_length=2, max_length=MAX_PEOPLE),
    BeforeValidator(_read_strangers),
    from_json('a list such as ["ada", "bruno"]'),
]
Metadata = Annotated[
    dict[
        Annotated[str, Field(min_length=1, max_length=MAX_METADATA_KEY), PLAIN],
        Annotated[str, Field(max_length=MAX_METADATA_VALUE), PLAIN],
    ],
    Field(max_length=MAX_METADATA_KEYS),
    from_json('an object of strings such as {"order": "17"}'),
]


class InputReference(BaseModel):
    """One of a person's accepted photos."""

    file_id: Name = Field(description="The photo's name, as GET /v1/models/{model}/photos lists it.")

    @model_validator(mode="before")
    @classmethod
    def _reject_images(cls, value: Any) -> Any:
        if isinstance(value, dict) and value.keys() - cls.model_fields.keys():
            raise ValueError("accepts only `file_id`, the name of one of the person's photos, and no image or URL")
        return value


class VideoReference(BaseModel):
    """One of your tenant's completed videos."""

    id: Name = Field(description="The video's `id`.")


class CreateVideo(BaseModel):
    """The body of POST /v1/videos. Omitted fields take the defaults that GET /v1/limits reports."""

    model_config = ConfigDict(extra="forbid", allow_inf_nan=False)

    prompt: Annotated[Text, AfterValidator(_not_blank)] = Field(
        max_length=MAX_PROMPT,
        description="A description of the video. `{class_word}` is replaced with the model's `class_word`. A tag "
        "`<lora:NAME:STRENGTH>` is removed from the text and treated as an entry of `lora`.",
    )
    model: Name | None = Field(
        None,
        description="A model from GET /v1/models: `<base>`, `<base>:<identity>` or "
        "`<base>:<identity>@<version or alias>`. The default is the base model. Here and in `people` and `lora`, your "
        "own `id` of an enrolled person works in place of `<identity>`.",
    )
    seconds: options.Seconds | None = Field(
        None,
        description="The video's duration in seconds. The nearest supported duration at `fps` is used. Values above "
        f"{MAX_OVERSHOOT} times the model's longest duration are rejected, except 4, 8, 12, 16 and 20. The response "
        "states the real duration.",
    )
    size: options.Size | None = Field(
        None,
        description="The frame size in pixels, as `WIDTHxHEIGHT`. The nearest supported size is used. Sides above "
        f"{MAX_OVERSHOOT} times the model's longer side are rejected, except in 1280x720, 720x1280, 1792x1024 and "
        "1024x1792.",
    )
    num_frames: options.Count | None = Field(
        None, description="The number of frames, of the form 4k+1. An alternative to `seconds`."
    )
    fps: options.Fps | None = Field(None, description="The playback rate in frames per second.")
    quality: Quality | None = Field(
        None,
        description="`fast` samples in a few steps with a distillation LoRA, which can reduce motion. It fixes "
        "`num_inference_steps` and `guidance_scale`. If omitted, the server's default applies, but a request that sets "
        "other values for those fields, or a `negative_prompt` that fast mode would ignore, is `standard`.",
    )
    num_inference_steps: options.Count | None = Field(None, description="The number of denoising steps.")
    guidance_scale: options.GuidanceScale | None = Field(
        None, description="The guidance scale. Higher values follow the prompt more closely."
    )
    seed: options.Seed | None = Field(None, description="The seed of the initial noise. Random if omitted.")
    n: int = Field(
        1, ge=1, le=MAX_TAKES, description="The number of videos to create. Their seeds count up from `seed`."
    )
    candidates: options.CandidateCount = Field(
        1,
        description="The maximum number of clips to generate for each video. Generation stops at the first clip that "
        "is `verified` and has no `duplicate_face`. Otherwise the clips are ranked by these two fields, in this order, "
        "and then by likeness. Every clip uses GPU time.",
    )
    require_verified: bool = Field(
        False, description="If true, the video fails with `not_verified` unless a clip passes face verification."
    )
    steering: options.SteeringStrength | None = Field(
        None,
        description="How strongly the clip is moved toward the person's face during denoising. 0 disables steering.",
    )
    negative_prompt: Annotated[Text, Field(max_length=MAX_PROMPT)] | None = Field(
        None, description="Content to avoid. Accepted only if the video model uses classifier-free guidance."
    )
    lora: Loras | None = Field(
        None,
        description="One adapter or a list of adapters, applied in addition to the one in `model`. A video may use "
        f"at most {MAX_ADAPTERS}. In a multipart body, send JSON text or the fields `lora[name]` and `lora[scale]`.",
        json_schema_extra=flatten_any_of,
    )
    people: People | None = Field(
        None,
        description="The people to show side by side, from left to right, each as `<identity>` or "
        f"`<identity>@<version or alias>`. `{STRANGER}` or null is a stranger, whom the base model draws. Use this "
        "instead of naming a person in `model`. Styles still go in `lora`.",
    )
    priority: Literal["low", "normal", "high"] | None = Field(
        None,
        description="The video starts before your tenant's queued videos of a lower priority. The default is `normal`.",
    )
    retry_failed: bool = Field(
        False, description="If true, an `Idempotency-Key` whose videos have all failed creates new ones."
    )
    webhook_url: Annotated[Text, Field(min_length=1, max_length=2000)] | None = Field(
        None, description="A URL that receives a signed webhook when the video completes or fails."
    )
    user: Annotated[PlainText, Field(min_length=1, max_length=256)] | None = Field(
        None,
        description="Your id for the user who asked for the video, by which the operator can trace misuse. It stays in "
        "the audit log permanently, so send an opaque id and no name or email address.",
    )
    metadata: Metadata | None = Field(
        None,
        description=f"Your own data about the video: at most {MAX_METADATA_KEYS} keys of up to {MAX_METADATA_KEY} "
        f"characters, with strings of up to {MAX_METADATA_VALUE} characters as values. The video and its webhook "
        "return it, and it is deleted with the video.",
    )
    input_reference: Annotated[InputReference, from_json('an object such as {"file_id": "1.jpg"}')] | None = Field(
        None,
        description="A photo of the person in `model`, which becomes the first frame. `size` then defaults to the "
        "photo's shape. The model must have `can_animate`. Uploads and URLs are not accepted.",
    )

    def sha256(self) -> str:
        """Return a hash of the fields, which does not depend on the media type in which they were sent."""
        return sha256_json(self.model_dump(mode="json", exclude_none=True, exclude={"retry_failed"}))

    @property
    def named_people(self) -> list[str]:
        """The entries of `people` that are not strangers."""
        return [name for name in self.people or () if name is not None]

    @property
    def strangers(self) -> tuple[int, ...]:
        """The indices of the strangers in `people`."""
        return tuple(place for place, name in enumerate(self.people or ()) if name is None)

    @property
    def loras(self) -> list[Lora]:
        """The `lora` field, normalized to a list."""
        return self.lora if isinstance(self.lora, list) else [self.lora] if self.lora else []

    @model_validator(mode="before")
    @classmethod
    def _known_fields(cls, value: Any) -> Any:
        """Reject unknown fields and misplaced booleans with clearer messages than pydantic's, and drop null fields."""
        if not isinstance(value, dict):
            raise ValueError("must be a JSON object")
        for name, item in value.items():
            if name not in cls.model_fields:
                raise ValueError(f"unknown field {str(name)[:60]!r}; valid fields are {', '.join(cls.model_fields)}")
            # pydantic would read true as 1
            if isinstance(item, bool) and not _has_boolean(cls.model_fields[name].annotation):
                raise ValueError(f"{name} must not be {str(item).lower()}")
        # null is the same as omitting the field
        return {name: item for name, item in value.items() if item is not None}


class ExtendVideo(CreateVideo):
    """The body of POST /v1/videos/extensions.

    `seconds` and `num_frames` give the length of the new clip, whose first frame is the video's last. The adapters,
    `size` and `fps` default to the video's. Of these, only the adapters' versions and strengths may differ.
    """

    video: Annotated[VideoReference, from_json('an object such as {"id": "video_123"}')] = Field(
        description="The video to continue, which must be `verified`. Uploads are not accepted."
    )
    input_reference: SkipJsonSchema[None] = None
