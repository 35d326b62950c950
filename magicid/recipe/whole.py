"""The complete recipe: its sections, the constraints between them, and its hashes.

Stored work is reused only while a hash of the settings that it depends on stays the same. There are three kinds:

- `Recipe.sha256` covers all settings, and only tells two recipes apart.
- `Recipe.content_sha256` covers the settings that affect results. A run stores it, and resumes only with the same hash.
- `hashed(target)`, which every section has, returns the settings of one hash. `Hash.RUN` gives those of
  `content_sha256`, `Hash.CLIP` those of a clip's id, `Hash.CHECKPOINT` those of a training's checkpoint, and
  `Hash.STUDY` those of a study's folder in `magicid.laboratory`.

A field counts for every target unless its annotation has a mark. `NotHashed()` removes it from these four targets, and
`NotHashed(Hash.RUN)` from only that one, so a run resumes with other `resources`. `hashing.py` has the other marks.
"""

from __future__ import annotations

import difflib
import json
import math
import tomllib
from collections.abc import Mapping
from typing import Annotated, Any, TypeVar, cast

import pydantic
import tomli_w
from pydantic import BaseModel, Field

from magicid import video_models
from magicid.errors import RecipeError
from magicid.recipe import _personal_keys as personal_keys
from magicid.recipe.clips import Prompts, Repository, Rewards, Selection
from magicid.recipe.cluster import Fleet, Resources
from magicid.recipe.evaluation import Evaluation
from magicid.recipe.fast import FAST, STANDARD, Fast, Quality
from magicid.recipe.hashing import Hash, NotHashed, RecipeDefault
from magicid.recipe.memory import Memory
from magicid.recipe.people import Identities
from magicid.recipe.recognisers import thresholds
from magicid.recipe.section import Section
from magicid.recipe.stills import Stills
from magicid.recipe.training import Hpo, Lora, Sft, Trainer, Training
from magicid.recipe.video import FACE_WORLD_PERSON, Backbone, Sampling
from magicid.storage import sha256_json
from magicid.video_models.base import VideoModel

# The sections that a manifest row may override. They need no other model, pool or trainer.
IDENTITY_SECTIONS = personal_keys.SECTIONS

S = TypeVar("S", bound=Section)


def _with_defaults(section: S, values: Mapping[str, Any]) -> S:
    """Return a copy of the section in which unset keys take their values from `values`.

    Pydantic still treats the filled-in keys as unset, so they can be told apart from the user's own settings.
    """
    given = section.model_fields_set
    values = {**dict(section), **{key: value for key, value in values.items() if key not in given}}
    return cast(S, type(section).model_construct(_fields_set=set(given), **values))


def _model_of(backbone: Backbone | None) -> VideoModel | None:
    """Return the model for validation, or None if the section is invalid or the model may not be imported.

    A stored recipe is complete, so it opens without its model, for example to show a status or to delete a person.
    """
    return video_models.get(backbone.kind) if backbone and video_models.is_available(backbone.kind) else None


class Recipe(Section):
    """All settings of a run."""

    name: str = Field(description="Name of the recipe in messages and results.")
    backbone: Backbone
    sampling: Sampling
    # Fast mode affects a run's results only if the run generates fast clips itself. Otherwise it is for serving.
    fast: Annotated[
        Fast, NotHashed(Hash.RUN, when=lambda recipe: not recipe.makes_fast_clips), NotHashed(Hash.STUDY)
    ] = Field(Fast(), validate_default=True)
    prompts: Prompts = Prompts()
    repository: Repository = Repository()
    rewards: Rewards
    identities: Identities = Field(Identities(), validate_default=True)  # after `rewards`, which decides a default
    selection: Selection
    lora: Lora = Lora()
    sft: Sft = Sft()
    stills: Annotated[Stills, NotHashed()] = Stills()
    hpo: Hpo = Hpo()
    trainer: Trainer = Field(Trainer(), validate_default=True)
    training: Annotated[Training, NotHashed(Hash.RUN)] = Training()
    resources: Annotated[Resources, NotHashed(Hash.RUN)] = Resources()
    memory: Annotated[Memory, NotHashed()] = Memory()
    fleet: Annotated[Fleet, NotHashed(Hash.RUN)] = Fleet()
    evaluation: Evaluation = Evaluation()

    @property
    def sha256(self) -> str:
        """Hash of all settings."""
        return sha256_json(self.model_dump(mode="json"))

    @property
    def content_sha256(self) -> str:
        """Hash of the settings that affect a run's results. Cluster resources and scheduling are not included."""
        return sha256_json(self.hashed(Hash.RUN))

    def unused_later_keys(self) -> list[str]:
        """Return the dotted keys that the first runs did not have and that are at their default. Hashes omit them."""
        return self._unused_later(Hash.RUN)

    def changes(self, before: Recipe) -> list[str]:
        """List the settings that differ from `before` and affect results, as lines like `hpo.beta = 3 (was 100)`."""
        current, previous = (_dotted(recipe._dump_without(recipe._not_hashed(Hash.RUN))) for recipe in (self, before))
        return [
            f"{key} = {json.dumps(current.get(key))} (was {json.dumps(previous.get(key))})"
            for key in sorted({*current, *previous})
            if current.get(key) != previous.get(key)
        ]

    @pydantic.field_validator("backbone", "sampling", "fast", "trainer")
    @classmethod
    def _fill_model_defaults(cls, value: Section, info: pydantic.ValidationInfo) -> Section:
        backbone = value if isinstance(value, Backbone) else info.data.get("backbone")
        if backbone is None or (model := _model_of(backbone)) is None:
            return value
        published = model.published_as(backbone.path)
        sampling = {**model.sampling, **published.sampling}
        lora = published.distillation
        model_defaults: dict[str, Mapping[str, Any]] = {
            "backbone": {
                "max_sequence_length": model.text_tokens,
                "licence": model.licence,
                "person_width": FACE_WORLD_PERSON if backbone.path.startswith("world:") else 0,
            },
            "sampling": sampling,
            "fast": {"lora": f"models/{lora.name}", **lora.schedule} if lora else {},
            "trainer": {"shift": sampling["shift"]},
        }
        return _with_defaults(value, model_defaults[str(info.field_name)])

    @pydantic.field_validator("sampling", "sft", "stills", "hpo")
    @classmethod
    def _whole_latent_frames(cls, value: Section, info: pydantic.ValidationInfo) -> Section:
        key = "face_frames" if isinstance(value, Hpo) else "frames"
        frames = getattr(value, key)
        model = _model_of(info.data.get("backbone"))
        if model and frames and (frames - 1) % (step := model.frame_step):
            error = ValueError(f"must be {step}k+1; the nearest is {step * round((frames - 1) / step) + 1}")
            raise pydantic.ValidationError.from_exception_data(  # A ValueError would name only the section.
                cls.__name__, [{"type": "value_error", "loc": (key,), "input": frames, "ctx": {"error": error}}]
            )
        return value

    @pydantic.field_validator("trainer")
    @classmethod
    def _fill_recipe_defaults(cls, value: Section) -> Section:
        """Fill in the keys whose default in a recipe differs from their released default in the section alone."""
        return _with_defaults(value, {key: mark.value for key, mark in value.marks(RecipeDefault)})

    @pydantic.field_validator("identities")
    @classmethod
    def _fill_recogniser_defaults(cls, value: Identities, info: pydantic.ValidationInfo) -> Identities:
        if "rewards" not in info.data:  # its own validation has failed
            return value
        return _with_defaults(value, {"outlier_similarity": thresholds(info.data["rewards"].identity).photo})

    @pydantic.model_validator(mode="after")
    def _check_combinations(self) -> Recipe:
        shown = self.rewards.semantics_frames
        frames = self.sampling.frames
        if shown > frames:
            raise ValueError(f"rewards.semantics_frames = {shown} is more than sampling.frames = {frames}")
        if self.sft.frames > frames:
            raise ValueError(f"sft.frames = {self.sft.frames} is more than sampling.frames = {frames}")
        if self.backbone.storage_dtype and self.trainer.zero_stage == 3:
            raise ValueError("trainer.zero_stage = 3 cannot share weights of backbone.storage_dtype = 'float8'; use 2")
        if self.trainer.zero_stage == 3 and (model := _model_of(self.backbone)) and len(model.experts) > 1:
            raise ValueError(f"trainer.zero_stage = 3 cannot change experts, which {self.backbone.kind} needs; use 2")
        if self.makes_fast_clips and not self.fast.lora:
            key = "repository" if self.repository.quality == FAST else "evaluation"
            raise ValueError(f"{key}.quality asks for fast clips, but fast.lora names no distillation LoRA")
        return self

    @pydantic.model_validator(mode="after")
    def _check_streaming(self) -> Recipe:
        float8 = {"backbone.storage_dtype = 'float8'": bool(self.backbone.storage_dtype)}
        in_training = float8 | {
            "trainer.zero_stage = 3": self.trainer.zero_stage == 3,
            "trainer.gradient_checkpointing = false": not self.trainer.gradient_checkpointing,
        }
        conflicts = {
            "stream_for_generation": float8 | {"backbone.compile = true": bool(self.backbone.compile)},
            "stream_for_training": in_training,
            "stream_for_sft": in_training,
        }
        for key, settings in conflicts.items():
            for setting, is_used in settings.items():
                if is_used and getattr(self.memory, key):
                    raise ValueError(f"memory.{key} cannot be combined with {setting}")
        return self

    @property
    def makes_fast_clips(self) -> bool:
        """Whether a run generates some of its own clips in fast mode, and therefore needs `fast.lora`."""
        return self.repository.quality == FAST or bool(self.evaluation.clips and self.evaluation.quality != STANDARD)

    @property
    def default_quality(self) -> Quality:
        """The mode of a video for which neither the request nor a setting names one."""
        return FAST if self.fast.by_default and self.fast.lora else STANDARD

    @property
    def training_frames(self) -> int:
        """The number of frames of the photo clips, the clips for pairs and the validation clips."""
        if not self.repository.frames:
            return self.sampling.frames
        # A recipe for another model inherits the shipped value, which is therefore rounded instead of rejected.
        step = (_model_of(self.backbone) or VideoModel).frame_step
        return min(math.ceil((self.repository.frames - 1) / step) * step + 1, self.sampling.frames)

    @property
    def uses_segmenter(self) -> bool:
        """Whether the photo check loads the model of `sft.segmenter`."""
        return self.sft.masked and bool(self.sft.segmenter)

    def _for_stage(self, stage: str) -> Recipe:
        """Return the recipe for a trainer of only "sft" or "hpo", with its share in `memory.stream_for_training`."""
        share = self.memory.stream_for_sft
        if share is None:
            return self
        return (
            self._with_memory(stream_for_training=share) if stage == "sft" else self._with_memory(stream_for_sft=None)
        )

    def _with_memory(self, **settings: Any) -> Recipe:
        """Return a copy with these `memory` settings. Unlike `with_overrides`, this validates nothing and is quick."""
        return self.model_copy(update={"memory": self.memory.model_copy(update=settings)})

    def sampling_for(self, quality: Quality) -> Sampling:
        """Return the sampling settings of a mode. Raises RecipeError for fast mode if the recipe has no LoRA for it."""
        if quality == STANDARD:
            return self.sampling
        fast = self.fast
        if not fast.lora:
            raise RecipeError(
                f"recipe {self.name} has no fast mode",
                "set fast.lora to the folder of a distillation LoRA for its video model, or use the standard quality",
            )
        schedule = {"steps": len(fast.noise_levels), "shift": fast.shift}
        guidance = {"guidance_scale": fast.guidance_scale, "true_cfg_scale": 1.0}
        return self.sampling.model_copy(update=schedule | guidance)

    def passes(self, quality: Quality = STANDARD, *, steps: int = 0) -> int:
        """Return the transformer passes of one clip in a mode. If `steps` is 0, the mode's own steps are counted."""
        sampling = self.sampling_for(quality)
        return (steps or sampling.steps) * video_models.get(self.backbone.kind).passes_per_step(sampling)

    def without_fast_mode(self) -> Recipe:
        """Return a copy of the recipe that has no distillation LoRA and generates only standard clips."""
        return self.with_overrides({"fast.lora": "", "repository.quality": STANDARD, "evaluation.quality": STANDARD})

    def without_extra_rewards(self) -> Recipe:
        """Return a copy of the recipe that has only the built-in rewards, and so needs no other reward's package."""
        tables = ("rewards.extra_models", "rewards.extra_options", "resources.extra")
        return self.with_overrides({"rewards.extra": (), **{key: {} for key in tables}})

    def width_for(self, people: int) -> int:
        """Return the width in pixels of a clip that shows `people` people."""
        person_width = self.backbone.person_width
        return max(people * person_width, self.sampling.width) if person_width and people > 1 else self.sampling.width

    def to_toml(self) -> str:
        """Return the resolved recipe as TOML, which `load` reads back as an equal recipe."""
        return tomli_w.dumps(self.model_dump(mode="json", exclude_none=True))

    def explicit(self) -> dict[str, Any]:
        """Return the values that the recipe's file and overrides set, by dotted key, without the defaults."""
        sections = self.model_dump(mode="json", exclude_unset=True)
        return {
            f"{name}.{key}": value
            for name, section in sections.items()
            if isinstance(section, dict)
            for key, value in section.items()
        }

    def with_overrides(self, overrides: dict[str, Any]) -> Recipe:
        """Return a copy with the given dotted keys replaced. Raises RecipeError as `load` does."""
        values = self.model_dump(mode="json")
        for key, value in overrides.items():
            set_dotted(values, key, value)
        return validate(values, self.name)

    def for_identity(self, overrides: dict[str, str]) -> Recipe:
        """Return a copy of the recipe with one person's overrides from the manifest applied.

        `overrides` maps dotted keys to values in TOML syntax. A key outside the sections `sft`, `hpo` and `selection`
        raises RecipeError, unless it counts the training clips or their prompts. So do changing `sft.segmenter`,
        turning on `hpo.prompt_contrast`, and asking for more prompts or base clips than the run has.
        """
        parsed = {}
        for key, text in overrides.items():
            if not personal_keys.may_differ(key):
                raise RecipeError(
                    f"an identity cannot override {key!r}",
                    f"only {personal_keys.NAMES} differ between identities; change the run's recipe",
                )
            parsed[key] = parse_value(text)
        own = self.with_overrides(parsed)
        if own.sft.segmenter != self.sft.segmenter:
            raise RecipeError(
                "an identity cannot override 'sft.segmenter'", "change the run's recipe, which names all models"
            )
        if own.hpo.prompt_contrast and not self.hpo.prompt_contrast:  # The run has not encoded the second prompt.
            raise RecipeError(
                "an identity cannot turn on 'hpo.prompt_contrast' in a run without it", "set it in a new run's recipe"
            )
        for section, key in (("prompts", "training"), ("repository", "base_clips")):  # Everyone shares these.
            most = getattr(getattr(self, section), key)
            if getattr(getattr(own, section), key) > most:
                raise RecipeError(
                    f"an identity cannot raise '{section}.{key}' above the run's {most}", "set it in a new run's recipe"
                )
        return own


# The sections that change no result.
NO_CONTENT = tuple(name for name, mark in Recipe.marks(NotHashed) if Hash.RUN in mark.hashes and not mark.when)


def _dotted(sections: Mapping[str, Any]) -> dict[str, Any]:
    """Flatten a recipe's sections to a dict with dotted keys."""
    flat: dict[str, Any] = {}
    for name, section in sections.items():
        flat |= (
            {f"{name}.{key}": value for key, value in section.items()} if isinstance(section, dict) else {name: section}
        )
    return flat


def parse_value(text: str) -> Any:
    """Parse a command-line value as TOML (`5`, `1e-4`, `true`, `"text"`). Anything else is returned as a string."""
    try:
        return tomllib.loads(f"value = {text}")["value"]
    except tomllib.TOMLDecodeError:
        return text


def set_dotted(values: dict[str, Any], key: str, value: Any) -> None:
    """Set a dotted key in a recipe's nested dict. Raises RecipeError if the key uses a value as a section."""
    *parents, last = key.split(".")
    for parent in parents:
        values = values.setdefault(parent, {})
        if not isinstance(values, dict):
            raise RecipeError(f"unknown recipe key {key!r}", f"{parent!r} is a value, not a section")
    values[last] = value


def validate(values: dict[str, Any], name: str) -> Recipe:
    """Build a recipe from a nested dict. Raises RecipeError, which names each wrong key and the nearest known one."""
    try:
        return Recipe.model_validate(values)
    except pydantic.ValidationError as error:
        problems = []
        actions = []
        for item in error.errors():
            key = ".".join(str(part) for part in item["loc"])
            if item["type"] == "extra_forbidden":
                problems.append(f"unknown key {key!r}")
                near = difflib.get_close_matches(key, known_keys(), 1, cutoff=0.4)
                actions.append(f"did you mean {near[0]!r}?" if near else "remove it")
            elif item["type"] == "missing":
                problems.append(f"missing key {key!r}")
                actions.append(f"add {key}")
            else:
                message = item["msg"].removeprefix("Value error, ")
                if item["type"] == "value_error" and isinstance(item["input"], dict):
                    # Two keys conflict, so the input is the whole section.
                    problems.append(f"{key}: {message}" if key else message)
                    actions.append("correct one of the two")
                else:
                    problems.append(f"{key} = {item['input']!r} is not possible: {message}")
                    actions.append(f"correct {key}")
        raise RecipeError(f"recipe {name}: {'; '.join(problems)}", "; ".join(actions)) from error


def known_keys(model: type[BaseModel] = Recipe, prefix: str = "") -> list[str]:
    """Return every dotted key that a recipe may have."""
    keys = []
    for name, info in model.model_fields.items():
        keys.append(prefix + name)
        if isinstance(info.annotation, type) and issubclass(info.annotation, BaseModel):
            keys += known_keys(info.annotation, f"{prefix}{name}.")
    return keys
