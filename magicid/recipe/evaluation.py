"""The recipe section `[evaluation]`: how an adapter is measured, and when its verdict is "ready" for use.

A run resumes only if the hash of its recipe is unchanged. The marks on a field say how it counts in that hash:
`NotHashed()` never counts, and `AddedLater()` and `StoredIfUsed()` count only if the value is not the default.
`NotHashed(Hash.STUDY)` exempts a field only from the separate hash of our own experiments.

A location that starts with `world:` names a bundled model for the face world, which is the demo's cartoon data.
"""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from magicid.recipe import recognisers
from magicid.recipe._early_stops import EARLY_STOPS
from magicid.recipe.fast import FAST, STANDARD, Quality
from magicid.recipe.hashing import AddedLater, Hash, NotHashed, StoredIfUsed
from magicid.recipe.section import Section

SAME_PERSON = recognisers.SAME_PERSON


class Evaluation(Section):
    """Evaluation on held-out prompts, with networks that no reward uses. An empty folder leaves its metrics null."""

    clips: int = Field(
        40,
        ge=0,
        description="Held-out clips per identity and training stage. 0 skips the evaluation, so that no adapter gets a "
        "verdict or clips to review. That choice is final for the run.",
    )
    sft_identities: Annotated[int, AddedLater(), NotHashed(Hash.STUDY)] = Field(
        0,
        ge=0,
        description="Number of identities, the first in the order of their ids, whose SFT adapter is evaluated beside "
        "the published one. Someone who joins the run later is included if their id is then among the first. 0 "
        "evaluates it for all identities.",
    )
    stop_early_after: Annotated[int, StoredIfUsed(), NotHashed()] = Field(
        0,
        ge=0,
        description="Number of identities, chosen like `sft_identities`, who always get all `clips`. The others stop "
        "at four or eight clips if they are clearly ready, so put hard prompts among the first four. 0 never stops.",
    )
    quality: Annotated[Literal["standard", "fast", "both"], AddedLater(), NotHashed(Hash.STUDY)] = Field(
        "standard",
        description="The mode in which held-out clips are generated. `both` also evaluates each adapter in fast mode, "
        "and the report compares the two modes. With `fast` or `both`, a run also measures once how much of the base "
        "model's motion fast mode keeps.",
    )
    identity: str = Field(
        "",
        description="Face models for the metrics: a folder with a detector and a recogniser in ONNX format, such as "
        "`models/sface`. The recogniser must differ from that of `rewards.identity`.",
    )
    verified: Annotated[float | None, NotHashed()] = Field(
        None,
        gt=0,
        lt=1,
        description="Cosine similarity from which that recogniser takes two faces for the same person. If not "
        "given, its published threshold is used where one is known.",
    )
    ready_share: Annotated[float, StoredIfUsed(), NotHashed()] = Field(
        0.75,
        gt=0,
        le=1,
        description="Share of the held-out clips that must be verified for the verdict `ready`. To change it after a "
        "run has started, set it in the run's `recipe.toml`.",
    )
    skin_tolerance: Annotated[float, StoredIfUsed(), NotHashed()] = Field(
        15.0,
        gt=0,
        le=100,
        description="Difference in the skin's lightness (CIELAB L*) between the median clip and the median photo that "
        "the verdict attributes to light, for skin of L* 70. Other skin may change by the same factor of luminance. "
        "Like `ready_share`, it is read from the run's `recipe.toml`.",
    )
    detection_size: int = Field(
        0, ge=0, description="Side of its face detector's square input, in pixels. 0 uses `rewards.detection_size`."
    )
    motion: str = Field(
        "dis",
        description="Optical flow for the metrics: a RAFT folder that differs from `rewards.motion`, or `dis` for "
        "OpenCV's DIS flow.",
    )
    vbench: str = Field(
        "",
        description="Path of VBench's raft-things.pth, to compute VBench's own dynamic degree. It needs the vbench "
        "package.",
    )
    pose: str = Field(
        "",
        description="Source of the head-motion metric: `world:pose`, or `landmarks` for the face detector's five "
        "points.",
    )
    clip: str = Field(
        "",
        description="A transformers folder of CLIP or SigLIP. If empty, the features of `classifier` are used, if "
        "there is one.",
    )
    video: str = Field(
        "",
        description="A folder with the I3D TorchScript file for the Fréchet video distance. If empty, the features "
        "of `classifier` are used, if there is one.",
    )
    classifier: str = Field(
        "", description="`world:classifier` to recognise the face world's actions and places, or empty."
    )
    traits: Annotated[str, StoredIfUsed()] = Field(
        "", description="`world:traits` to check a face-world person's hair, skin tone, beard and glasses, or empty."
    )
    every: int = Field(
        0, ge=0, description="Also evaluate the adapter at this interval of training steps, for curves. 0 disables it."
    )
    seed: int = Field(1000, description="Seed of the first held-out clip. Each further clip uses the next seed.")

    @property
    def stops(self) -> list[int]:
        """The numbers of clips, in ascending order, at which a person's evaluation can stop early."""
        return [count for count in EARLY_STOPS if self.stop_early_after and count < self.clips]

    @property
    def judged_quality(self) -> Quality:
        """The mode of the clips that verdicts and reviewers judge. With `both`, these are the standard clips."""
        return FAST if self.quality == FAST else STANDARD

    @property
    def same_person(self) -> float | None:
        """The cosine similarity at or above which two faces count as the same person.

        It is the setting `verified` if that is given, and otherwise the recogniser's published threshold. It is None if
        neither is known.
        """
        return self.verified or recognisers.thresholds(self.identity).verified
