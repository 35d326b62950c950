"""The shares of the base model's rewards, and the correction and the checkpoint choice that follow from them."""

import math
from dataclasses import replace

import pytest

from magicid.adapters import retention, rounds
from magicid.recipe import Hpo
from magicid.schema import BASE_CLIP, CANDIDATE_CLIP, TRAINED_CLIP, Candidate, Retention, ScoredClip

MOTIONS = [0.04, 0.1, 0.3, 0.5, 1.0, 8.0]  # from a smile to a dance, in pixels per frame
GUIDED = Hpo(motion_guidance=2)


def clips(kind, factors, prompt_reward=8.0):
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
        pytest.param([0] * 6, 0.1, 2.0, id="frozen"),
    ],
)
def test_the_correction_follows_the_lost_motion(factors, share, weight):
    start = retention.at_start(BASE + clips(TRAINED_CLIP, factors, prompt_reward=6.0))
    assert (start.motion, start.prompt) == pytest.approx((share, 0.75))
    assert retention.guidance_weight(start, GUIDED) == pytest.approx(weight)
    assert retention.guidance_weight(start, Hpo()) == 0


@pytest.mark.parametrize(
    "flaw", [{"has_cut": True}, {"motion_reward": None}, {"motion_reward": math.nan}, {"seed": 99}, {"prompt": "other"}]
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
