"""Tests measuring how much of the base model's motion and prompt reward an adapter keeps, and correcting a loss.

`Retention(motion, prompt)` holds these shares, where 1 means unchanged. Preference training (HPO) restores lost motion
with motion guidance. With `GUIDED`, its weight rises linearly from 0 at a share of 0.9 to 2 at 0.5, and shrinks if
noise can explain the loss. Trained clips come from the adapter before a round of HPO, and candidate clips from that
round's checkpoints. A `Candidate` starts with a checkpoint's step, face similarity and motion.
"""

import math
from dataclasses import replace

import numpy as np
import pytest

from magicid import recipe
from magicid.method import retention, rounds
from magicid.recipe import Hpo
from magicid.schema import BASE_CLIP, CANDIDATE_CLIP, TRAINED_CLIP, Candidate, Identity, Retention, ScoredClip, from_row

MOTIONS = [0.04, 0.1, 0.3, 0.5, 1.0, 8.0]  # from a smile to a dance, in pixels per frame
GUIDED = Hpo(motion_guidance=2)


def clips(kind, factors, prompt_reward=8.0):
    """Return one clip per prompt, whose motion is that of `MOTIONS` times its factor."""
    rewards = {"identity_reward": 0.5, "semantics_reward": prompt_reward}
    return [
        ScoredClip(
            f"{kind}{seed}", kind, None, "", "", f"prompt {seed}", seed, motion_reward=motion * factor, **rewards
        )
        for seed, (motion, factor) in enumerate(zip(MOTIONS, factors))
    ]


BASE = clips(BASE_CLIP, [1] * 6)


@pytest.mark.parametrize(
    ("factors", "share", "weight"),
    [
        pytest.param([0.5] * 6, 0.5, 2.0, id="half is lost"),
        pytest.param([0.8] * 6, 0.8, 0.5, id="a fifth is lost"),
        pytest.param([2, 0.5, 3, 1 / 3, 4, 0.25], 1.0, 0.0, id="other clips with as much motion"),
        pytest.param([1.5] * 6, 1.5, 0.0, id="more motion"),
        pytest.param([0.25] * 3 + [1] * 3, 0.5, 2.0, id="the dance hides no frozen smile"),
        pytest.param([0] * 6, (0.2 * 0.1**5) ** (1 / 6), 2.0, id="frozen"),
    ],
)
def test_the_correction_follows_the_lost_motion(factors, share, weight):
    start = retention.at_start(BASE + clips(TRAINED_CLIP, factors, prompt_reward=6.0))
    assert (start.motion, start.prompt) == pytest.approx((share, 0.75))
    assert retention.guidance_weight(start, GUIDED) == pytest.approx(weight)
    assert retention.guidance_weight(start, Hpo()) == 0


@pytest.mark.parametrize(
    "flaw", [{"has_cut": True}, {"motion_reward": None}, {"motion_reward": math.nan}, {"prompt": "other"}]
)
def test_a_flawed_or_unmatched_clip_does_not_count(flaw):
    first, *others = clips(TRAINED_CLIP, [9] + [0.5] * 5)
    assert retention.measure(BASE, [replace(first, **flaw), *others]).motion == pytest.approx(0.5)


@pytest.mark.parametrize("base", [[], BASE[:3], clips(BASE_CLIP, [0] * 6)])
def test_nothing_is_corrected_without_enough_moving_base_clips(base):
    start = retention.measure(base, clips(TRAINED_CLIP, [0.1] * 6))
    assert (start.motion, retention.guidance_weight(start, GUIDED)) == (None, 0)
    assert "repository.base_clips" in retention.describe(start, GUIDED)


def test_an_unchanged_checkpoint_with_fewer_prompts_keeps_the_starting_share():
    factors = [1, 1, 1, 1, 0.125, 0.125]
    judged = rounds.judge(BASE + clips(TRAINED_CLIP, factors), {60: clips(CANDIDATE_CLIP, factors[:4])})
    assert [row.motion_kept for row in judged] == pytest.approx([0.5, 0.5])


@pytest.mark.parametrize(
    ("earlier", "later", "step"),
    [
        pytest.param((0.9, 1.0), (0.55, 1.0), 60, id="the later one lost the motion again"),
        pytest.param((0.9, 1.0), (0.9, 0.7), 60, id="the later one ignores the prompt"),
        pytest.param((1.4, 1.0), (0.9, 1.0), 120, id="exceeding the base model earns nothing"),
        pytest.param((0.7, 1.0), (0.6, 1.0), 120, id="equal within noise"),
        pytest.param((0.9, None), (None, None), 120, id="not measured"),
    ],
)
def test_the_choice_compares_with_the_base_model_only_in_recipes_that_ask_for_it(earlier, later, step):
    rows = [(0, 0.4, (0.5, 0.7)), (60, 0.6, earlier), (120, 0.7, later)]
    judged = [Candidate(at, likeness, 1.0, motion_kept=kept[0], prompt_kept=kept[1]) for at, likeness, kept in rows]
    assert rounds.choose(judged, [], against_base=True).best.step == step
    assert rounds.choose(judged, []).best.step == 120


def test_a_manifest_omits_what_was_not_measured():
    assert retention.for_manifest(Retention(), Candidate(60, 0.6, 1.0)) == {}


def takes(kind, motions):
    """Return clips that cycle through ten prompts."""
    return [
        replace(BASE[0], clip_id=f"{kind}{seed}", kind=kind, prompt=str(seed % 10), seed=seed, motion_reward=motion)
        for seed, motion in enumerate(motions)
    ]


def test_clips_without_a_base_clip_of_their_seed_count_too():
    start = retention.measure(takes(BASE_CLIP, [1] * 10), takes(TRAINED_CLIP, [1] * 10 + [0.25] * 10))
    assert start.motion == pytest.approx(0.5)


def test_other_seeds_add_little_noise_if_the_seed_decides_the_movement():
    start = retention.measure(takes(BASE_CLIP, [1] * 10), takes(TRAINED_CLIP, [0.8] * 10 + [0.2, 3] * 5))
    assert retention.guidance_weight(start, GUIDED) == pytest.approx(0.5, abs=0.01)


def test_gains_and_losses_of_subtle_clips_cancel():
    base = [0.04, 2, 0, 3, 0.05, 5, 0, 2.5, 0.8, 0]
    own = [0, 2, 0.04, 3, 0, 5, 0.05, 2.5, 0, 0.8]
    assert retention.measure(takes(BASE_CLIP, base), takes(TRAINED_CLIP, own)).motion == pytest.approx(1)


@pytest.mark.parametrize(
    ("share", "spread", "least", "most"), [(1, 0.8, 0, 0.12), (0.3, 0.8, 0.95, 1), (0.65, 0.2, 0.95, 1)]
)
def test_noise_rarely_earns_strong_guidance_but_a_clear_loss_does(share, spread, least, most):
    random = np.random.default_rng(1)

    def weight():
        motions = random.lognormal(0, spread, 30)
        start = retention.measure(takes(BASE_CLIP, motions[:10]), takes(TRAINED_CLIP, share * motions[10:]))
        return retention.guidance_weight(start, GUIDED)

    assert least <= np.mean([weight() > 0.5 for _ in range(200)]) <= most


@pytest.mark.parametrize(("share", "weight"), [(0.9, 0), (0.8, 1), (0.7, 2), (0.3, 2)])
def test_the_recipe_sets_where_the_weight_reaches_its_maximum(share, weight):
    settings = Hpo(motion_guidance=2, fully_guided_motion=0.7)
    assert retention.guidance_weight(Retention(share, 1.0), settings) == pytest.approx(weight)


def test_the_shipped_guidance_grows_and_spares_less_down_to_a_frozen_adapter():
    """With lost = max(0, 1 - share / 0.9), the weight is 6 * sqrt(lost), and the sparing exponent is 1 - lost.

    A higher exponent gives less guidance to clips that move more than the median clip.
    """
    hpo = recipe.load("wan-480p").hpo
    starts = [Retention(share) for share in (None, 1.2, 0.9, 0.675, 0.324, 0.0)]
    assert [retention.guidance_weight(start, hpo) for start in starts] == pytest.approx([0, 0, 0, 3, 4.8, 6])
    assert [retention.sparing_exponent(start, hpo) for start in starts] == pytest.approx([1, 1, 1, 0.75, 0.36, 0])
    assert {retention.sparing_exponent(start, GUIDED) for start in starts} == {1}, "started runs keep their rule"
    noisy = Retention(0.6, motion_uncertainty=0.5)
    assert (retention.guidance_weight(noisy, hpo), retention.sparing_exponent(noisy, hpo)) == (0, 1)


def test_a_round_stored_without_an_uncertainty_keeps_its_exact_weight():
    stored = from_row(Retention, {"motion": 0.83, "prompt": 0.9})
    assert retention.guidance_weight(stored, GUIDED) == np.interp(0.83, [0.5, 0.9], [2, 0])
    assert "0.00; it is reduced" in retention.describe(replace(stored, motion_uncertainty=0.3), GUIDED)


@pytest.mark.parametrize("kind", [TRAINED_CLIP, CANDIDATE_CLIP])
@pytest.mark.parametrize(
    ("flaw", "seeds"), [({"has_cut": True}, (0, 2)), ({"has_cut": True}, (0, 1, 2)), ({"motion_reward": None}, (0, 2))]
)
def test_flawed_clips_do_not_change_an_unchanged_checkpoints_share(kind, flaw, seeds):
    motions = [0.15, 0.8, 0.15, 0.8, 0.8, 0.8, 0.5, 0.5, 0.5, 0.5]
    made = takes(BASE_CLIP, [1] * 10) + takes(TRAINED_CLIP, motions) + takes(CANDIDATE_CLIP, motions[:6])
    made = [replace(clip, **flaw) if clip.kind == kind and clip.seed in seeds else clip for clip in made]
    sft, checkpoint = rounds.judge(made[:20], {60: made[20:]})
    assert checkpoint.motion_kept == pytest.approx(sft.motion_kept)
    assert retention.lost_motion(checkpoint, GUIDED)


@pytest.mark.parametrize(
    ("start", "key"),
    [
        (Retention(0.6), "hpo.motion_guidance"),
        (Retention(0.95), "hpo.learning_rate"),
        (Retention(0.7, motion_uncertainty=0.4), "repository.trained_clips"),
    ],
)
def test_the_warning_recommends_more_guidance_only_if_that_has_an_effect(start, key):
    action = retention.lost_motion(Candidate(60, 0.6, 1.0, motion_kept=0.6), GUIDED, start).action
    assert key in action
    assert ("hpo.motion_guidance" in action) == (key == "hpo.motion_guidance")


@pytest.mark.parametrize(("share", "warns"), [(None, False), (0.9, False), (0.5, True)])
def test_a_low_prompt_share_gets_a_warning(share, warns):
    assert bool(retention.lost_prompt(Candidate(60, 0.6, 1.0, prompt_kept=share))) == warns


@pytest.mark.parametrize("quality", ["standard", "fast"])
def test_a_share_from_fast_clips_is_stored_as_such_but_gets_no_advice(quality):
    settings = recipe.load("wan-480p", {"repository.quality": quality, "fast.lora": "models/fast.safetensors"})
    person = Identity("ada", "team", [], references=[[1.0, 0.0]])
    start = rounds.training_data(settings, person, BASE + clips(TRAINED_CLIP, [0.5] * 6)).retention
    assert start.is_fast == (quality == "fast")
    assert "standard" not in retention.describe(start, GUIDED)
