"""Further experiments for `python -m magicid.laboratory --plan`, on which no table in the documentation depends.

Most of them tuned settings. A `Plan` compares variants of preference training (HPO) on cartoon people, and each
`Variant` has a name and recipe overrides. `methods.py` describes both classes and the imported sets of overrides.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from magicid.laboratory.methods import (
    DEMO_0_4_0,
    NO_COPIES,
    NO_GUIDANCE,
    ONE_ROUND,
    PREFERENCES,
    RECIPE,
    STILL_PAIRS,
    WHOLE_FRAMES,
    Plan,
    Variant,
)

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

# Unmasked SFT of `demo` with the GPU recipes' noise levels, with nearly all steps on single frames.
DEV_SINGLE_FRAMES = Plan(
    variants=(Variant("hpo"),),
    hpo_steps=(180,),
    overrides={**DEMO_0_3_0, "sft.steps": 200, "sft.pictures": 0.96, "sft.picture_shift": 1.0},
)

# Samples `demo` as with Wan, whose classifier-free guidance has a negative prompt that describes a still picture.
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

OTHER_PLANS = {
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
    "dev-single-frames": DEV_SINGLE_FRAMES,
    "dev-true-cfg": DEV_TRUE_CFG,
    "dev-short-clips": DEV_SHORT_CLIPS,
    "dev-masks": DEV_MASKS,
    "dev-one-room": DEV_ONE_ROOM,
    "dev-one-room-unmasked": DEV_ONE_ROOM_UNMASKED,
    "recipe-retest": dataclasses.replace(RECIPE, group="retest", overrides=DEMO_0_4_0),
    "recipe-unmasked": dataclasses.replace(RECIPE, overrides=DEMO_0_3_0),
    "cheaper": CHEAPER,
    "likeness": LIKENESS,
}
