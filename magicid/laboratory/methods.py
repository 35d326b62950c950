"""The study plans, which define the methods, settings and training steps that a study compares.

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

DEMO_0_3_0: Mapping[str, Any] = {
    "sft.masked": False,
    "sft.steps": 40,
    "sft.frames": 0,
    "sft.picture_shift": 0.0,
    "hpo.face_max_noise": 0.9,
    "hpo.prompt_contrast": 0.0,
    "hpo.spare_fast_clips": False,
    "hpo.likeness": 5.0,
    "hpo.motion_guidance": 2.25,
    "hpo.face_frames": 9,
    "hpo.steps": 180,
    "hpo.validate_every": 90,
    "hpo.pair_every": 5,
    "hpo.fully_guided_motion": 0.5,
    "hpo.head_colour": 0.0,
}
"""Overrides for `demo` with SFT on whole photos, and with a weaker face-identity loss and motion guidance."""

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

# Compares training a preferred photo with its own caption against using the rejected clip's prompt.
DEV_CAPTIONS = Plan(
    variants=(
        Variant("no_copies", NO_COPIES, named=False),
        Variant("no_copies", {**NO_COPIES, "selection.static_prompt": "loser"}),
    ),
    hpo_steps=(50,),
    sft_steps=(20, 40, 60, 120, 170, 240, 360),
    overrides=PREFERENCES,
)

# Tunes the strength of preference training after an SFT that uses moving copies of the photos instead of captions.
DEV_MOVING = Plan(
    variants=(
        Variant("hpo"),
        *(Variant("hpo", {"hpo.learning_rate": rate}) for rate in (3e-5, 3e-4)),
        *(Variant("hpo", {"hpo.beta": beta}) for beta in (50.0, 500.0)),
        Variant("hpo", {"hpo.anchor": 1.0}),
        Variant("hpo", NO_COPIES),
    ),
    hpo_steps=(25, 50, 100),
    sft_steps=(20, 40, 60, 120),
    overrides={**PREFERENCES, "sft.moving": 2, "sft.captions": False},
)

# Tests how few HPO steps are enough at a higher learning rate.
DEV_STEPS = Plan(
    variants=(Variant("hpo"), *(Variant("hpo", {"hpo.learning_rate": rate}) for rate in (2e-4, 4e-4))),
    hpo_steps=(6, 12, 25, 50),
    sft_steps=(120,),
    overrides=PREFERENCES,
)

# DEV_CHEAPER measures the quality lost to each compute-saving option, compared with using none.
QUICK: Mapping[str, Any] = {"hpo.learning_rate": 4e-4}
DEV_CHEAPER = Plan(
    variants=(
        Variant("hpo", QUICK),
        Variant("hpo", {**QUICK, "sft.pictures": 0.75}),
        Variant("hpo", {**QUICK, "repository.sampling_steps": 7}),
        Variant("hpo", {**QUICK, "repository.trained_clips": 36}),
    ),
    hpo_steps=(6, 12),
    overrides=PREFERENCES,
)

# Ablates the face-identity loss and the preference pairs, and tests the paper's pairs together with that loss.
DEV_LIKENESS = Plan(
    variants=(
        Variant("hpo"),
        Variant("pairs_alone", {"hpo.likeness": 0.0}, named=False),
        Variant("face_alone", {"hpo.beta": 1e-3}, named=False),  # A tiny beta makes the pairs' gradient negligible.
        Variant("paper_pairs", {"selection.static_pairs": 20, "selection.dynamic_pairs": 40}, named=False),
    ),
    hpo_steps=(60,),
    overrides={**ONE_ROUND, **STILL_PAIRS, "selection.fronts": "all"},
)

# Compares a second HPO round with a first round that is twice as long, and tries two changes to the long round.
DEV_ROUNDS = Plan(
    variants=(
        Variant("hpo"),
        Variant("two_rounds", rounds=2),
        Variant("one_long_round", steps=(120,)),
        Variant("stronger_face_loss", {"hpo.likeness": 5.0}, named=False, steps=(120,)),
        Variant("higher_learning_rate", {"hpo.learning_rate": 2e-3}, named=False, steps=(120,)),
    ),
    hpo_steps=(60,),
    prompts=20,
    overrides=WHOLE_FRAMES,
)

# Repeats the first variant of DEV_ROUNDS with 20 base model clips instead of 4.
DEV_BASE_CLIPS = Plan(variants=(Variant("hpo"),), hpo_steps=(60,), prompts=20, overrides=ONE_ROUND)

# Compares SFT on clips with SFT that spends the same FLOPs on more steps, most of them on single frames.
DEV_PICTURES = Plan(
    variants=(
        Variant("clips"),
        Variant("pictures", {"sft.steps": 140, "sft.pictures": 0.75, "sft.picture_shift": 1.0}),
        Variant("pictures", {"sft.steps": 210, "sft.pictures": 0.95, "sft.picture_shift": 1.0}),
        Variant("pictures", {"sft.steps": 210, "sft.pictures": 0.95}),
    ),
    hpo_steps=(),
    prompts=20,
)

# Tests whether the HPO settings survive conditions that they were not tuned on. With fixed weights, scaling a model's
# errors is the same as scaling `hpo.beta` and `hpo.hold`, the two weights that multiply them.
DEV_ROBUSTNESS = Plan(
    variants=(
        Variant("hpo"),
        Variant("weaker_face_loss", {"hpo.likeness": 3.3}, named=False),
        Variant("batch_size_1", {"hpo.batch_size": 1}, named=False),
        Variant("triple_learning_rate", {"hpo.learning_rate": 3e-3}, named=False),
        Variant("fixed_small_errors", {"hpo.error_level": 0.0, "hpo.beta": 15.0, "hpo.hold": 1.0}, named=False),
        Variant("fixed_large_errors", {"hpo.error_level": 0.0, "hpo.beta": 1500.0, "hpo.hold": 100.0}, named=False),
    ),
    hpo_steps=(120,),
    prompts=20,
)

# Separates what longer SFT, the preference loss and the face-identity loss contribute, at 180 steps each. The overrides
# give `demo` the training settings of `face-world`.
DEV_LOSSES = Plan(
    variants=(
        Variant("hpo"),
        # This rate is the recipe's times `hpo.pairs_only_rate_factor`.
        Variant("pairs_alone", {"hpo.likeness": 0.0, "hpo.learning_rate": 1e-4}, named=False),
        Variant("face_alone", {"hpo.beta": 1e-3}, named=False),
    ),
    hpo_steps=(120,),
    sft_steps=(180,),
    paper_sft=False,
    overrides={
        **DEMO_0_3_0,
        "prompts.training": 20,
        "repository.trained_clips": 36,
        "repository.base_clips": 4,
        "sft.steps": 60,
        "hpo.steps": 120,
        "hpo.validate_every": 60,
        "hpo.learning_rate": 1e-3,
        "hpo.pair_every": 1,
        "hpo.motion_guidance": 0.0,
    },
)

# The next three plans are for `demo`. The first leaves out one part of HPO at a time.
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

# Unmasked SFT with the GPU recipes' noise levels, with nearly all steps on single frames.
DEV_SINGLE_FRAMES = Plan(
    variants=(Variant("hpo"),),
    hpo_steps=(180,),
    overrides={**DEMO_0_3_0, "sft.steps": 200, "sft.pictures": 0.96, "sft.picture_shift": 1.0},
)

# Sampling as with Wan, whose classifier-free guidance has a negative prompt that describes a still picture.
DEV_TRUE_CFG = Plan(
    variants=(Variant("hpo"), NO_GUIDANCE),
    hpo_steps=(150,),
    overrides={
        **DEMO_0_4_0,
        "sampling.guidance_scale": 1.0,
        "sampling.true_cfg_scale": 3.0,
        "sampling.negative_prompt": "a person",
    },
)

# Masked SFT, and the same on uncaptioned photos of one room, with and without masks.
DEV_MASKS = Plan(variants=(Variant("hpo"),), hpo_steps=(150,))
DEV_ONE_ROOM = dataclasses.replace(DEV_MASKS, one_room=True, overrides={**DEMO_0_4_0, "sft.auto_caption": False})
DEV_ONE_ROOM_UNMASKED = dataclasses.replace(DEV_ONE_ROOM, overrides={**DEV_ONE_ROOM.overrides, "sft.masked": False})

# Trains `demo` on clips of 13 and of 9 frames, and evaluates both adapters on 13.
DEV_SHORT_CLIPS = Plan(
    variants=(Variant("hpo"), Variant("short_clips", {"repository.frames": 9}, named=False)),
    hpo_steps=(150,),
    prompts=16,
    overrides={"hpo.head_colour": 80.0},
)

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

CHEAPER = Plan(
    variants=(
        Variant(
            "hpo",
            {
                **QUICK,
                "sft.steps": 165,
                "sft.pictures": 0.75,
                "repository.sampling_steps": 7,
                "repository.trained_clips": 36,
                "selection.still_pairs": 18,
            },
        ),
    ),
    hpo_steps=(9,),
    group="test",
    people=8,
    prompts=20,
    train_seeds=(0, 1),
    overrides=PREFERENCES,
)

LIKENESS = Plan(
    variants=(Variant("hpo"),),
    hpo_steps=(60,),
    group="test",
    people=8,
    prompts=20,
    train_seeds=(0, 1, 2),
    steered=True,
    overrides=ONE_ROUND,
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

PLANS = {
    "small": SMALL,
    "dev": DEV,
    "dev-moving": DEV_MOVING,
    "dev-captions": DEV_CAPTIONS,
    "dev-steps": DEV_STEPS,
    "dev-cheaper": DEV_CHEAPER,
    "dev-likeness": DEV_LIKENESS,
    "dev-rounds": DEV_ROUNDS,
    "dev-base-clips": DEV_BASE_CLIPS,
    "dev-pictures": DEV_PICTURES,
    "dev-robustness": DEV_ROBUSTNESS,
    "dev-losses": DEV_LOSSES,
    "dev-parts": DEV_PARTS,
    "dev-single-frames": DEV_SINGLE_FRAMES,
    "dev-true-cfg": DEV_TRUE_CFG,
    "dev-short-clips": DEV_SHORT_CLIPS,
    "dev-masks": DEV_MASKS,
    "dev-adapters": dataclasses.replace(DEV_MASKS, people=8),  # for the modules `together` and `colours`
    "dev-one-room": DEV_ONE_ROOM,
    "dev-one-room-unmasked": DEV_ONE_ROOM_UNMASKED,
    "recipe": RECIPE,
    "recipe-retest": dataclasses.replace(RECIPE, group="retest", overrides=DEMO_0_4_0),
    "sft-lengths": SFT_LENGTHS,
    "recipe-unmasked": dataclasses.replace(RECIPE, overrides=DEMO_0_3_0),
    "cheaper": CHEAPER,
    "likeness": LIKENESS,
    "pairs": PAIRS,
    "full": FULL,
}


def only(plan: Plan, methods: Sequence[str] | None, seeds: Sequence[int] | None) -> Plan:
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
