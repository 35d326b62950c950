"""Recipe sections that configure a run's prompts, generated clips, reward models and preference-pair selection."""

from __future__ import annotations

from typing import Annotated, Any, Literal

import pydantic
from pydantic import Field

from magicid.recipe.fast import Quality
from magicid.recipe.hashing import AddedLater, Hash, NotHashed, StoredIfUsed
from magicid.recipe.section import ImportingSection, Section
from magicid.schema import REWARD_NAMES
from magicid.utils import external

EXTRA_MODELS = "rewards.extra_models."  # The prefix of the keys that name the models of extra rewards.
USED = {"id": REWARD_NAMES[:1], "id+dy": REWARD_NAMES[:2], "all": REWARD_NAMES}
"""The built-in rewards that decide dominance, for each value of `selection.rewards`."""


class Prompts(Section):
    """The source of the action prompts. The paper samples 20 from a language model, and 40 more for evaluation."""

    source: Literal["shipped", "openai", "transformers"] = Field(
        "shipped",
        description="Where the prompts come from: a shipped set, an OpenAI-compatible server or a local language "
        "model.",
    )
    name: str = Field("human-actions", description="Name of the shipped prompt set.")
    training: int = Field(
        20, ge=1, description="Number of prompts for the clips that preference pairs are chosen from."
    )
    heldout: int = Field(40, ge=0, description="Number of further prompts, held out for evaluation.")
    url: str = Field("", description="Base URL of the OpenAI-compatible server, for the source `openai`.")
    model: str = Field(
        "", description="Model name for the source `openai`, or model folder for the source `transformers`."
    )
    file: Annotated[str, StoredIfUsed()] = Field(
        "",
        description="Path or URL of a text, CSV or JSONL file with your own prompts, which replace the shipped set. "
        "The run stores them.",
    )

    @pydantic.model_validator(mode="after")
    def _check_one_source(self) -> Prompts:
        if self.file and self.source != "shipped":
            raise ValueError(f"prompts.file and prompts.source = {self.source} exclude each other")
        return self


class Repository(Section):
    """The clips that pairs are chosen from. The paper uses 100 SFT clips, 20 base-model clips and the photos."""

    trained_clips: int = Field(
        100, ge=1, description="Number of clips that each identity's SFT adapter generates (V_t in the paper)."
    )
    base_clips: int = Field(
        20, ge=1, description="Number of clips that the base model generates for each class word (V_s in the paper)."
    )
    frames: Annotated[int, StoredIfUsed()] = Field(
        0,
        ge=0,
        description="Frames of the clips for training and validation, at least 5 and rounded up to 4k+1. 0, or a value "
        "above `sampling.frames`, uses `sampling.frames`, which evaluated and served videos always have.",
    )
    sampling_steps: int = Field(
        0, ge=0, description="Denoising steps for the SFT and base-model clips. 0 uses `sampling.steps`."
    )
    quality: Annotated[Quality, AddedLater(), NotHashed(Hash.STUDY)] = Field(
        "standard",
        description="`fast` generates the clips for pairs and HPO's validation clips in fast mode, and ignores "
        "`sampling_steps`. HPO then learns from clips of the distilled model, and the run measures beforehand how much "
        "of the base model's motion fast mode keeps.",
    )
    seed: Annotated[int, NotHashed(Hash.STUDY)] = Field(
        0, description="Seed of the first clip. Each further clip uses the next seed."
    )
    attempts: int = Field(
        3,
        ge=1,
        description="Attempts per clip before it is recorded as failed. With 1, a GPU waits while each clip is "
        "encoded and scored.",
    )

    @pydantic.field_validator("frames")
    @classmethod
    def _can_show_motion(cls, value: int) -> int:
        if 0 < value < 5:
            raise ValueError("must be 0 or at least 5")
        return value


class Rewards(ImportingSection):
    """The three built-in reward models, and rewards from other packages."""

    identity: str = Field(
        description="Face models for the identity reward: a folder with a detector and a recogniser in ONNX "
        "format, such as `models/auraface`, or `world:identity`."
    )
    motion: str = Field(description="Optical-flow model for the motion reward: a RAFT folder, or `world:motion`.")
    semantics: str = Field(
        description="Vision-language model for the prompt reward: a transformers folder, or `world:prompt`."
    )
    definition: Annotated[Literal["frame", "person", "acting"], AddedLater()] = Field(
        "frame",
        description="What the identity and motion rewards measure. `person` follows the face that matches the person, "
        "counts the person's absence, and ignores camera motion, flicker and cuts. `acting` also ignores shuffled "
        "frames, jitter and jumps, and validation then compares motion clip by clip. `frame` takes each frame's "
        "largest face and all optical flow, as in the paper.",
    )
    detection_size: int = Field(640, ge=32, description="Side of the face detector's square input, in pixels.")
    semantics_question: Literal["rating", "shows"] = Field(
        "rating",
        description="`rating` asks the vision-language model for a rating from 1 to 10. `shows` asks whether the "
        "video shows the prompt.",
    )
    semantics_frames: int = Field(
        8, ge=1, description="Number of frames shown to the vision-language model, at most `sampling.frames`."
    )
    identity_range: tuple[float, float] = Field(
        (0.0, 1.0), description="Raw identity rewards that reports display as 1 and 10."
    )
    motion_window: int = Field(
        1,
        ge=1,
        description="Number of consecutive frame pairs over which the flow is averaged. The paper uses 1; with 3, "
        "jitter earns less reward.",
    )
    motion_range: tuple[float, float] = Field(
        (0.0, 20.0), description="Raw motion rewards that reports display as 1 and 10, in pixels per frame."
    )
    extra: Annotated[tuple[str, ...], StoredIfUsed()] = Field(
        (),
        description="Rewards from other packages, each as `package.module:Class`. `selection.reward_pairs` "
        "decides how they reach the training.",
    )
    extra_models: Annotated[dict[str, str], StoredIfUsed()] = Field(
        {}, description="Maps an extra reward's `name` to a model location, which overrides the class's `model`."
    )
    extra_options: Annotated[dict[str, dict[str, Any]], StoredIfUsed()] = Field(
        {}, description="Maps an extra reward's `name` to a table of keyword arguments for its `setup` method."
    )

    def _allowed_imports(self) -> list[str]:
        return [path for path in self.extra if external.REWARDS.is_allowed(path)]

    @pydantic.field_validator("extra", mode="before")
    @classmethod
    def _are_import_paths(cls, value: object) -> object:
        paths = value if isinstance(value, list | tuple) else [value]
        if not all(isinstance(path, str) and external.is_import_path(path) for path in paths):
            raise ValueError("each reward must be named as package.module:Class")
        return paths

    @pydantic.field_validator("identity_range", "motion_range")
    @classmethod
    def _increases(cls, value: tuple[float, float]) -> tuple[float, float]:
        if value[0] >= value[1]:
            raise ValueError("the first number must be smaller than the second")
        return value


class Selection(Section):
    """How preference pairs are chosen. docs/method.md gives the rules that the paper leaves open."""

    static_pairs: int = Field(
        100,
        ge=0,
        description="Maximum number of identity pairs (P_id in the paper), which prefer the clip that looks more "
        "like the person.",
    )
    dynamic_pairs: int = Field(
        100,
        ge=0,
        description="Maximum number of dynamic pairs (P_dy in the paper), which are chosen by Pareto dominance. "
        "The pairs of a clip and its own still copy count too, and each kind is entitled to half.",
    )
    reward_pairs: Annotated[int, StoredIfUsed()] = Field(
        0,
        ge=0,
        description="Maximum number of pairs that each extra reward ranks by itself. With 0, an extra reward is a "
        "further axis of the Pareto fronts instead, which needs many clips per prompt.",
    )
    motion_tolerance: float = Field(
        ge=0,
        description="Motion reward by which the winner of an identity pair may fall below the loser, in pixels per "
        "frame.",
    )
    min_identity_gap: float = Field(
        0.0, ge=-2, le=2, description="Pairs whose identity rewards differ by less than this are dropped."
    )
    rewards: Literal["id", "id+dy", "all"] = Field(
        "all",
        description="Built-in rewards that decide dominance: identity only, identity and motion, or all three (the "
        "paper's Table 3).",
    )
    static_prompt: Literal["loser", "own"] = Field(
        "loser",
        description="Prompt that an identity pair is trained with: the loser's prompt, or the caption of the "
        "person's own photo.",
    )
    fronts: Literal["all", "prompt"] = Field(
        "all",
        description="`all` compares all clips, as in the paper. `prompt` compares only clips of the same prompt, "
        "and also their first frames as still clips.",
    )
    still_copies: Annotated[Literal["compete", "own"], AddedLater()] = Field(
        "compete",
        description="How still copies are paired if `fronts` is `prompt`. With `own`, a clip that moves wins against "
        "its own still copy. With `compete`, the copies compete with all clips of their prompt on every reward.",
    )
    min_motion_factor: Annotated[float, AddedLater()] = Field(
        1.0,
        gt=0,
        description="Multiplier of the motion reward that a clip needs to win against its own still copy. Lower it "
        "only if `rewards.definition` is `acting`, because the other definitions also reward noise.",
    )
    same_prompt: bool = Field(
        True,
        description="Prefer dynamic pairs whose clips share a prompt, if there are enough. This always holds when "
        "`fronts` is `prompt`.",
    )
    still_pairs: int = Field(
        0,
        ge=0,
        description="Used by older recipes: number of pairs that prefer one of the SFT clips with the most motion "
        "to its own first frame.",
    )
