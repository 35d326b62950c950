"""The two rules that keep the base model's appearance out of the motion guidance.

Training on photos weakens an adapter's motion. Motion guidance restores it by moving the training target from the
frozen reference adapter's prediction toward the base model's, without changing its mean over the frames.

The first rule, `prompt_contrast`, takes a share of that change from the reference itself: its prediction minus that for
a `neutral` prompt without an action. The second, `fast_clip_factors`, scales the guidance of a fast-moving clip by
(median variance / the clip's variance), using the latents' variance over time. That variance ignores the first frame.
"""

from dataclasses import replace

import pytest
import torch
from tiny_backbone import MemoryPairs, followed, hpo_settings, tiny_text
from tiny_training import equal, make_engine, reference_of

from magicid import recipe
from magicid.training.hpo import optimize
from magicid.training.losses.base import TrainingContext
from magicid.training.losses.clip_loss import ClipBatch, Prediction
from magicid.training.losses.reference import ReferenceLoss, fast_clip_factors
from magicid.training.objective import RoundData, build_objective
from magicid.training.pairs import Visit


def frames(*values):
    return torch.tensor(values, dtype=torch.float32).view(1, 1, -1, 1, 1)


def clips(**values):
    clip = followed().clips["own0"]
    return {name: replace(clip, latents=frames(*row)[0]) for name, row in values.items()}


@pytest.mark.parametrize(
    ("contrast", "factor", "target"), [(0, 1, (1, 5, 9)), (1, 1, (3, 5, 7)), (0.5, 1, (2, 5, 8)), (0, 1 / 3, (3, 5, 7))]
)
def test_the_target_mixes_both_estimates_of_the_motion_and_keeps_the_persons_mean(contrast, factor, target):
    frozen = {"reference": frames(4, 5, 6), "base": frames(20, 24, 28)}
    prediction = Prediction(frames(*target), None, frozen, neutral=frames(7, 7, 7))
    batch = ClipBatch([], [Visit("walk", 0)], None, None)
    distance, _ = ReferenceLoss(1, 1, contrast, {"walk": factor})(batch, prediction)
    assert distance.item() == pytest.approx(0, abs=1e-9)


@pytest.mark.parametrize("scale", [1, 30])
def test_only_clips_above_the_median_are_spared_at_any_scale_of_the_latents(scale):
    own = clips(still=(99, 0, 0), smile=(0, 0, scale), walk=(0, 0, 2 * scale))
    assert fast_clip_factors(own) == {"walk": 0.25}
    assert fast_clip_factors(own, exponent=0.5) == {"walk": 0.5}


def test_still_clips_and_clips_that_are_too_short_keep_the_whole_guidance():
    assert fast_clip_factors(clips(first=(1, 1, 1), second=(2, 2, 2))) == {}
    assert fast_clip_factors(clips(first=(0, 1), second=(0, 9))) == {}


def train(motion_weight, **changes):
    engine, backbone, trainer = make_engine()
    context = TrainingContext(engine, backbone, hpo_settings(steps=2, motion_guidance=2, **changes), trainer, 6.0)
    data = RoundData(MemoryPairs(), followed().clips, 4, None, motion_weight, tiny_text("a person"))
    return optimize(context, build_objective(context, data), reference_of(engine)).lora_state, backbone.calls


@pytest.mark.slow
@pytest.mark.parametrize(("motion_weight", "further_passes"), [(2, 2), (0, 0)])
def test_the_contrast_costs_one_pass_per_step_and_only_for_a_guided_person(motion_weight, further_passes):
    (plain, passes) = train(motion_weight)
    (contrasted, more_passes) = train(motion_weight, prompt_contrast=0.4)
    assert more_passes - passes == further_passes
    assert equal(plain, contrasted) == (not motion_weight)


@pytest.mark.parametrize(("neutral_prompt", "is_guided"), [("a person nods", False), ("a person", True)])
def test_the_full_contrast_compares_only_the_references_two_predictions(neutral_prompt, is_guided):
    """With equal prompts they are equal too, so the target is the reference, however far the base model is from it."""
    engine, backbone, trainer = make_engine()
    settings = hpo_settings(steps=1, motion_guidance=2, prompt_contrast=1)
    context = TrainingContext(engine, backbone, settings, trainer, 6.0)
    own = {name: replace(clip, text=tiny_text("a person nods")) for name, clip in followed().clips.items()}
    data = RoundData(MemoryPairs(), own, 4, None, 1.5, tiny_text(neutral_prompt))
    (row,) = optimize(context, build_objective(context, data), reference_of(engine)).history
    assert (row["held"] > 1e-9) is is_guided


def test_a_person_can_change_the_contrast_but_not_add_it_to_a_run():
    assert recipe.load("demo").for_identity({"hpo.prompt_contrast": "1"}).hpo.prompt_contrast == 1
    with pytest.raises(recipe.RecipeError, match="new run"):
        recipe.load("face-world").for_identity({"hpo.prompt_contrast": "1"})
