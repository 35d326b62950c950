"""The study plans, which define the methods, settings and training steps that a study compares.

A study is an experiment on cartoon people, which `python -m magicid.laboratory` runs.

This module has the plans that the manual uses, and `_other_plans.py` has the rest. `plans.py` names all of them.

Plans whose names start with `dev` were used to tune settings. They use the `dev` group of people and the first half of
the held-out prompts. The other plans use one of the separate groups `test`, `retest` and `third`, and the other half of
the prompts.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

# MagicMe uses the smallest token count in its paper, and a learning rate suited to embeddings rather than LoRA
# matrices.
TOKENS_COUNT = 4
TOKENS_RATE = 0.1


@dataclass(frozen=True)
class Variant:
    """One configuration of preference training (HPO) that starts from an SFT adapter.

    Attributes:
        method: The variant's name in the result tables.
        overrides: Recipe overrides by dotted key. A variant can change the HPO rounds (`repository`, `selection`,
            `hpo` and `rewards.definition`), `sft.min_likeness` and the SFT settings of `training.Start`. A study
            rejects an override that it would not apply.
        named: Whether the results list the overrides. Set it to False if `method` already identifies the variant.
        steps: The HPO steps after which the adapter is evaluated. If empty, the plan's `hpo_steps` apply.
        rounds: The number of HPO rounds that every person gets. `steps` refers to the last of them.
        validated: Whether to train as a run does. The recipe's `hpo` section then decides the steps, the checkpoint and
            each person's number of rounds. Otherwise, `steps` and `rounds` decide, and no checkpoint is validated.
    """

    method: str
    overrides: Mapping[str, Any] = field(default_factory=dict)
    named: bool = True
    steps: tuple[int, ...] = ()
    rounds: int = 1
    validated: bool = False

    @property
    def setting(self) -> str:
        """Return the overrides as the label used in the results, or an empty string if `named` is false."""
        if not self.named:
            return ""
        return ", ".join(
            f"{key}={value:g}" if isinstance(value, float) else f"{key}={value}"
            for key, value in self.overrides.items()
        )


@dataclass(frozen=True)
class Plan:
    """Defines a study: which methods are compared, on how many people, and after how many training steps.

    By default, a study uses the `dev` group of people, which is reserved for tuning settings.

    Attributes:
        variants: The preference training configurations to compare.
        hpo_steps: The HPO steps after which adapters are evaluated. The largest replaces the recipe's `hpo.steps`.
        group: `dev`, `test`, `retest` or `third`, which selects the people and the half of the held-out prompts.
        people: The number of people.
        prompts: The number of held-out prompts.
        train_seeds: The training seeds. Every person is trained once per seed.
        sft_steps: The steps after which SFT adapters are evaluated. The largest should equal at least the longest
            method's SFT steps plus HPO steps, so that every method can be compared with an equally long SFT.
        frames_steps: The steps after which the DreamBooth baseline is evaluated. It trains on single frames. If empty,
            the baseline is skipped.
        tokens_steps: The steps after which the MagicMe baseline is evaluated. It trains extra text tokens. If empty,
            the baseline is skipped.
        true_steps: The steps after which an SFT on ground-truth rendered clips of the person is evaluated. Real users
            do not have these clips, so the result shows what the base model allows with ideal data. If empty, this SFT
            is skipped.
        steered: Whether each variant is also evaluated with sampling guided toward the person's face. Those results are
            named `<method>_steered`.
        lengths: Additional clip lengths to evaluate, in frames. They reproduce figure 2a of the MagicID paper.
        overrides: Recipe overrides, by dotted key, that apply to the whole plan.
        paper_sft: Whether `sft_steps` also applies to the paper's SFT, in which all photos share one caption.
        one_room: Whether each person's photos all show one room and have no captions but automatic ones.
    """

    variants: tuple[Variant, ...]
    hpo_steps: tuple[int, ...]
    group: str = "dev"
    people: int = 4
    prompts: int = 12
    train_seeds: tuple[int, ...] = (0,)
    sft_steps: tuple[int, ...] = ()
    frames_steps: tuple[int, ...] = ()
    tokens_steps: tuple[int, ...] = ()
    true_steps: tuple[int, ...] = ()
    steered: bool = False
    lengths: tuple[int, ...] = ()
    overrides: Mapping[str, Any] = field(default_factory=dict)
    paper_sft: bool = True
    one_room: bool = False


WHOLE_FRAMES: Mapping[str, Any] = {
    "rewards.definition": "frame",
    "selection.still_copies": "compete",
    "hpo.error_level": 0.0,
    "hpo.face_frames": 0,
    "hpo.likeness": 3.3,
    "hpo.pairs_only_rate_factor": 1.0,
    "repository.sampling_steps": 7,
}
"""Overrides for rewards of whole frames and fixed loss weights.

Plans that were measured with these settings keep them, so that their results can be reproduced.
"""

ONE_ROUND: Mapping[str, Any] = {
    **WHOLE_FRAMES,
    "repository.base_clips": 20,
    "hpo.rounds": 1,
    "hpo.target_likeness": 1.0,
    "hpo.validation_clips": 1,
    "hpo.steps": 60,
    "hpo.validate_every": 30,
}
"""Overrides for one HPO round of 60 steps and 20 base model clips."""

DEMO_0_4_0: Mapping[str, Any] = {"hpo.head_colour": 0.0, "hpo.fully_guided_motion": 0.7}
"""Overrides for `demo` without the colour loss, and with a limit on the motion guidance."""

PREFERENCES: Mapping[str, Any] = {
    **ONE_ROUND,
    "repository.trained_clips": 60,
    "repository.sampling_steps": 0,
    "selection.fronts": "all",
    "selection.static_pairs": 20,
    "selection.dynamic_pairs": 40,
    "selection.still_pairs": 30,
    "sft.steps": 120,
    "hpo.steps": 50,
    "hpo.learning_rate": 1e-4,
    "hpo.decay": 0.0,
    "hpo.batch_size": 4,
    "hpo.likeness": 0.0,
    "hpo.max_grad_norm": 1.0,
}
"""Overrides for HPO without the face-identity loss."""

STILL_PAIRS: Mapping[str, Any] = {
    "selection.static_pairs": 0,
    "selection.dynamic_pairs": 0,
    "selection.still_pairs": 18,
}
"""Overrides that select only still pairs, which prefer a moving clip to its own first frame held still."""

NO_COPIES: Mapping[str, Any] = {"selection.still_pairs": 0}
LETTER: Mapping[str, Any] = {
    "sft.captions": False,
    **NO_COPIES,
    "selection.fronts": "all",
    "selection.static_pairs": 20,
    "selection.dynamic_pairs": 40,
    "selection.static_prompt": "loser",
    "hpo.beta": 600.0,
    "hpo.likeness": 0.0,
}
"""Overrides that follow the MagicID paper exactly.

SFT trains on still photo clips that share one caption. HPO uses only the paper's identity pairs (P_id) and dynamic
pairs (P_dy). `hpo.beta` has the value that worked best for these pairs on the `dev` people.
"""
PAPER = Variant("paper", LETTER, named=False)

DEV = Plan(
    variants=(PAPER,),
    hpo_steps=(100,),
    sft_steps=(60, 120, 180),
    overrides={
        **PREFERENCES,
        "lora.layers": "attention",
        "sft.captions": False,
        "sft.learning_rate": 1.5e-3,
        "hpo.learning_rate": 3e-4,
    },
)

# Leaves out one part of the HPO of `demo` at a time.
NO_GUIDANCE = Variant("no_motion_guidance", {"hpo.motion_guidance": 0.0}, named=False)
DEV_PARTS = Plan(
    variants=(
        Variant("hpo"),
        NO_GUIDANCE,
        Variant("no_pairs", {"hpo.beta": 1e-3, "hpo.pair_every": 150}, named=False),
        Variant("no_face_loss", {"hpo.likeness": 0.0}, named=False),
        Variant("no_colour_loss", {"hpo.head_colour": 0.0}, named=False),
    ),
    hpo_steps=(150,),
)

# Trains the adapters of `demo` that the modules `together` and `colours` read.
DEV_ADAPTERS = Plan(variants=(Variant("hpo"),), hpo_steps=(150,), people=8)

# The recipe as a run trains it, with checkpoint selection and further rounds.
RECIPE = Plan(
    variants=(Variant("hpo", validated=True),),
    hpo_steps=(),
    group="test",
    people=8,
    prompts=20,
    steered=True,
)

# Measures `demo` with and without DEMO_0_4_0, after its own SFT and after a thorough one.
SFT_LENGTHS = dataclasses.replace(
    RECIPE,
    variants=tuple(
        Variant(f"{method}_after_{steps}", {**overrides, "sft.steps": steps}, named=False, validated=True)
        for method, overrides in (("hpo", {}), ("hpo_0_4_0", DEMO_0_4_0))
        for steps in (50, 150)
    ),
    group="third",
    steered=False,
)

# PAIRS reproduces the paper's tables 2 and 3 with a short HPO without the face-identity loss, starting from the
# recipe's SFT and clips. Its first three variants compare the kinds of pair.
ALONE: Mapping[str, Any] = {
    "selection.static_pairs": 20,
    "hpo.likeness": 0.0,
    "hpo.learning_rate": 6e-4,
    "hpo.batch_size": 4,
    "hpo.decay": 0.0,
    "hpo.max_grad_norm": 1.0,
}
PARTS: Mapping[str, Mapping[str, Any]] = {
    "p_id": {"selection.dynamic_pairs": 0},
    "p_id_dy": {},
    "p_dy": {"selection.static_pairs": 0},
    "rewards_id": {"selection.rewards": "id"},
    "rewards_id_dy": {"selection.rewards": "id+dy"},
}
PAIRS = Plan(
    variants=(
        Variant("hpo"),
        Variant("hybrid", {"selection.static_pairs": 20}, named=False),
        Variant("p_still", STILL_PAIRS, named=False),
        *(Variant(method, {**ALONE, **overrides}, named=False, steps=(8,)) for method, overrides in PARTS.items()),
    ),
    hpo_steps=(60,),
    group="test",
    people=8,
    prompts=20,
    train_seeds=(0, 1),
    overrides=ONE_ROUND,
)

FULL = Plan(
    variants=(Variant("hpo"), PAPER),
    hpo_steps=(25, 50),
    group="test",
    people=8,
    prompts=20,
    train_seeds=(0, 1, 2),
    sft_steps=(20, 40, 60, 120, 170),
    frames_steps=(120, 170),
    tokens_steps=(120, 170),
    true_steps=(120, 240, 480),
    lengths=(9, 17, 25),
    overrides=PREFERENCES,
)

SMALL = Plan(
    variants=(Variant("hpo"), Variant("paper", {**PREFERENCES, **LETTER, "hpo.steps": 60}, named=False)),
    hpo_steps=(60,),
    group="test",
    people=2,
    prompts=10,
    sft_steps=(20, 40, 60, 120, 170),
    overrides=ONE_ROUND,
)


def restrict_plan(plan: Plan, methods: Sequence[str] | None, seeds: Sequence[int] | None) -> Plan:
    """Restrict a plan to some of its methods and training seeds, so that the most important results can come first.

    Args:
        methods: Names of the plan's variants, or `dreambooth`, `magicme` or `true_clips`. None keeps all methods.
        seeds: The training seeds to keep. None keeps all seeds.

    Raises:
        ValueError: The plan does not contain one of the methods or seeds. The message names it.
    """
    if methods is not None:
        baselines = {"dreambooth": plan.frames_steps, "magicme": plan.tokens_steps, "true_clips": plan.true_steps}
        available = {variant.method for variant in plan.variants} | {name for name, steps in baselines.items() if steps}
        if unknown := sorted(set(methods) - available):
            raise ValueError(f"method {', '.join(unknown)}; choose from {', '.join(sorted(available))}")
        plan = dataclasses.replace(
            plan,
            variants=tuple(variant for variant in plan.variants if variant.method in methods),
            frames_steps=plan.frames_steps if "dreambooth" in methods else (),
            tokens_steps=plan.tokens_steps if "magicme" in methods else (),
            true_steps=plan.true_steps if "true_clips" in methods else (),
        )
    if seeds is not None:
        if bad_seeds := sorted(set(seeds) - set(plan.train_seeds)):
            raise ValueError(
                f"training seed {', '.join(map(str, bad_seeds))}; choose from {', '.join(map(str, plan.train_seeds))}"
            )
        plan = dataclasses.replace(plan, train_seeds=tuple(seeds))
    return plan
