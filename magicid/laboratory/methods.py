"""What a study compares: methods, settings and training steps, as data.

The plans `dev...` chose settings, on people of the group `dev` and the first half of the held-out prompts. What is
reported is measured on other people, the other prompts and several trainings.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

# MagicMe: as many tokens as its paper's concept has at least, at a rate that fits vectors instead of matrices.
TOKENS_COUNT, TOKENS_RATE = 4, 0.1


@dataclass(frozen=True)
class Variant:
    """One way to train from the SFT adapter by preferences.

    Attributes:
        method: its name in the tables.
        overrides: dotted recipe keys that differ from the recipe: of repository, hpo and selection, and the steps,
            captions, moving copies and single pictures of sft.
        named: whether results name what differs; not where `method` alone says it.
        steps: measured after these, beyond the SFT; empty: after those of the plan.
    """

    method: str
    overrides: Mapping[str, Any] = field(default_factory=dict)
    named: bool = True
    steps: tuple[int, ...] = ()

    @property
    def setting(self) -> str:
        """What differs, as the results name it."""
        if not self.named:
            return ""
        return ", ".join(
            f"{key}={value:g}" if isinstance(value, float) else f"{key}={value}"
            for key, value in self.overrides.items()
        )


@dataclass(frozen=True)
class Plan:
    """One study; by default of the people on whom settings are chosen.

    Attributes:
        variants: what is trained by preferences.
        hpo_steps: measured after these, beyond the SFT; the last one ends the training, whatever `hpo.steps` says.
        group: `dev` or `test`: who, and which half of the held-out prompts.
        people, prompts: how many.
        train_seeds: trainings of each person.
        sft_steps: self-reconstruction is measured after these steps; so the curve goes on as long as any method trains.
        frames_steps: likewise for training on single frames, DreamBooth; empty: without it.
        tokens_steps: likewise for extended tokens, MagicMe.
        true_steps: likewise for the renderer's clips of the person, which nobody has: what the base model allows.
        steered: whether clips of what is trained by preferences are made once more, with steering: `<method>_steered`.
        lengths: frames of the clips for the paper's figure 2a, beside the recipe's own.
        overrides: dotted recipe keys in which all of the plan differs from the recipe.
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


PREFERENCES: Mapping[str, Any] = {
    "repository.trained_clips": 60, "repository.sampling_steps": 0, "selection.fronts": "all",
    "selection.static_pairs": 20, "selection.dynamic_pairs": 40, "selection.still_pairs": 30, "sft.steps": 120,
    "hpo.steps": 50, "hpo.learning_rate": 1e-4, "hpo.decay": 0.0, "hpo.batch_size": 4, "hpo.likeness": 0.0,
    "hpo.max_grad_norm": 1.0,
}  # fmt: skip
"""HPO by preferences alone, as the recipe `face-world` had it when its pairs were chosen."""

STILL_PAIRS: Mapping[str, Any] = {
    "selection.static_pairs": 0, "selection.dynamic_pairs": 0, "selection.still_pairs": 18,
}  # fmt: skip
"""The recipe's pairs before prompts had fronts of their own."""

NO_COPIES: Mapping[str, Any] = {"selection.still_pairs": 0}
LETTER: Mapping[str, Any] = {
    "sft.captions": False, **NO_COPIES, "selection.fronts": "all", "selection.static_pairs": 20,
    "selection.dynamic_pairs": 40, "selection.static_prompt": "loser", "hpo.beta": 600.0, "hpo.likeness": 0.0,
}  # fmt: skip
"""The paper's: photos held still, all under one caption, P_id and P_dy alone, at the strength that suited them on the
development people."""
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

# Whether a photo that wins is trained on under its own caption or under what its loser was asked for.
DEV_CAPTIONS = Plan(
    variants=(
        Variant("no_copies", NO_COPIES, named=False),
        Variant("no_copies", {**NO_COPIES, "selection.static_prompt": "loser"}),
    ),
    hpo_steps=(50,),
    sft_steps=(20, 40, 60, 120, 170, 240, 360),
    overrides=PREFERENCES,
)

# The strength of preference training, after an SFT that uses moving copies of the photos instead of captions.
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

# How few HPO steps are enough at a higher learning rate.
DEV_STEPS = Plan(
    variants=(Variant("hpo"), *(Variant("hpo", {"hpo.learning_rate": rate}) for rate in (2e-4, 4e-4))),
    hpo_steps=(6, 12, 25, 50),
    sft_steps=(120,),
    overrides=PREFERENCES,
)

# What each saving costs, beside none.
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

# What each part brings: following the face and pairs, each alone, and the paper's pairs beside both.
DEV_LIKENESS = Plan(
    variants=(
        Variant("hpo"),
        Variant("pairs_alone", {"hpo.likeness": 0.0}, named=False),
        Variant("face_alone", {"hpo.beta": 1e-3}, named=False),  # pairs whose gradient is next to nothing
        Variant("paper_pairs", {"selection.static_pairs": 20, "selection.dynamic_pairs": 40}, named=False),
    ),
    hpo_steps=(60,),
    overrides={**STILL_PAIRS, "selection.fronts": "all"},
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
    variants=(Variant("hpo"),), hpo_steps=(60,), group="test", people=8, prompts=20, train_seeds=(0, 1, 2), steered=True
)

# The paper's tables 2 and 3: a short HPO by preferences alone, from the recipe's own SFT and clips. Before them the
# recipe with its pairs, and with those that it had.
ALONE: Mapping[str, Any] = {
    "selection.static_pairs": 20, "hpo.likeness": 0.0, "hpo.learning_rate": 6e-4, "hpo.batch_size": 4, "hpo.decay": 0.0,
    "hpo.max_grad_norm": 1.0,
}  # fmt: skip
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
        *(Variant(method, {**ALONE, **differs}, named=False, steps=(8,)) for method, differs in PARTS.items()),
    ),
    hpo_steps=(60,),
    group="test",
    people=8,
    prompts=20,
    train_seeds=(0, 1),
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
    variants=(Variant("hpo"), Variant("paper", {**PREFERENCES, **LETTER}, named=False)),
    hpo_steps=(60,),
    group="test",
    people=2,
    prompts=10,
    sft_steps=(20, 40, 60, 120, 170),
)

PLANS = {
    "small": SMALL,
    "dev": DEV,
    "dev-moving": DEV_MOVING,
    "dev-captions": DEV_CAPTIONS,
    "dev-steps": DEV_STEPS,
    "dev-cheaper": DEV_CHEAPER,
    "dev-likeness": DEV_LIKENESS,
    "cheaper": CHEAPER,
    "likeness": LIKENESS,
    "pairs": PAIRS,
    "full": FULL,
}


def only(plan: Plan, methods: Sequence[str] | None, seeds: Sequence[int] | None) -> Plan:
    """A part of a plan, so that what matters most is measured first.

    Args:
        methods: of its variants, and `dreambooth`, `magicme` and `true_clips`; None keeps all.
        seeds: of its trainings; None keeps all.

    Raises:
        ValueError: the plan does not have one of them; named.
    """
    if methods is not None:
        others = {"dreambooth": plan.frames_steps, "magicme": plan.tokens_steps, "true_clips": plan.true_steps}
        have = {variant.method for variant in plan.variants} | {name for name, steps in others.items() if steps}
        if unknown := sorted(set(methods) - have):
            raise ValueError(f"method {', '.join(unknown)}; it has {', '.join(sorted(have))}")
        plan = dataclasses.replace(
            plan,
            variants=tuple(variant for variant in plan.variants if variant.method in methods),
            frames_steps=plan.frames_steps if "dreambooth" in methods else (),
            tokens_steps=plan.tokens_steps if "magicme" in methods else (),
            true_steps=plan.true_steps if "true_clips" in methods else (),
        )
    if seeds is not None:
        if wrong := sorted(set(seeds) - set(plan.train_seeds)):
            raise ValueError(
                f"training seed {', '.join(map(str, wrong))}; it has {', '.join(map(str, plan.train_seeds))}"
            )
        plan = dataclasses.replace(plan, train_seeds=tuple(seeds))
    return plan
