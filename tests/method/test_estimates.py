"""The method's estimates equal values that are worked out by hand, from inputs among which no two numbers agree.

With round or equal inputs, such as a ratio of 1, most mistakes in a formula would cancel out. `start` stands for the
clips of the adapter from which a round started, and `base` for those of the base model.
"""

import math
from dataclasses import replace
from statistics import geometric_mean, mean, stdev, variance

import pytest

from magicid import recipe
from magicid.errors import SelectionError
from magicid.method import candidates, retention, rounds
from magicid.method.framing import framing_gain
from magicid.method.scale import reward_rows
from magicid.method.selection import select_pairs
from magicid.method.shares import motion_share, prompt_share
from magicid.schema import BASE_CLIP, NO_FACE, TRAINED_CLIP, Retention
from tests.method.scored_clips import clip, names, rules


def clips(kind=TRAINED_CLIP, **columns):
    """Return clips with the seeds 0, 1, ... Each has its own prompt, and the next value of each column."""
    rows = [dict(zip(columns, values)) for values in zip(*columns.values(), strict=True)]
    return [clip(f"{kind}{seed}", kind, **{"prompt": str(seed), "seed": seed, **row}) for seed, row in enumerate(rows)]


def judge(start, checkpoint, **options):
    return candidates.judge(start, {50: checkpoint}, **options)[1]


def test_a_checkpoint_gets_the_starting_means_and_its_change_on_the_shared_seeds():
    hands = [{"hands": value} for value in (0.3, 0.5, 1.6, 0.9, 0.2)]
    start = clips(identity=[0.2, 0.5, 0.9], motion=[1.5, 4, 9], semantics=[3, 7, 9.5], extra_rewards=hands[:3])
    later = clips(identity=[0.35, 0.55], motion=[0.9, 3.6], semantics=[4, 6.5], extra_rewards=hands[3:])
    judged = judge(start, later, tolerances={"hands": 0.4})
    assert (judged.likeness, judged.motion, judged.semantics) == pytest.approx((1.6 / 3 + 0.1, 14.5 / 3 * 0.75, 6.75))
    assert (judged.extra, judged.tolerances) == ({"hands": pytest.approx(0.8 + 0.15)}, {"hands": 0.4})
    assert judge(start, later, clip_by_clip=False).motion == pytest.approx(14.5 / 3 * 4.5 / 5.5)


@pytest.mark.parametrize(
    ("before", "after", "kept"),
    [
        pytest.param([2, 4, 8], [1, 12, 6], (0.5 + 1.25 + 0.75) / 3, id="a gain counts up to 1.25"),
        pytest.param([2, 4, 8], [3, 12, 40], 1.5, id="or up to the lowest gain"),
        pytest.param([0.08, 4, 8], [0.04, 3, 4], (0.75 + 0.5) / 2, id="2% of the median is still"),
        pytest.param([0.081, 4, 8], [0, 3, 4], (0 + 0.75 + 0.5) / 3, id="slightly more counts"),
        pytest.param([0.08, 4, 8], [0.081, 3, 4], (1.25 + 0.75 + 0.5) / 3, id="a still clip starts to move"),
        pytest.param([0, 0, 0, 6], [0, 0, 0], 1, id="no shared clip moves"),
    ],
)
def test_the_kept_motion_is_the_mean_of_the_clips_ratios(before, after, kept):
    assert judge(clips(motion=before), clips(motion=after)).motion == pytest.approx(kept * mean(before))


def test_the_prompt_reward_stays_on_its_scale():
    assert judge(clips(semantics=[9, 1, 2]), clips(semantics=[2])).semantics == 1
    assert judge(clips(semantics=[2, 9, 10]), clips(semantics=[9])).semantics == 10


@pytest.mark.parametrize(("count", "cuts", "kept"), [(6, 3, 1), (6, 4, 2 / 6), (5, 2, 1), (5, 3, 2 / 5)])
def test_new_cuts_count_as_motionless_only_in_most_of_the_clips(count, cuts, kept):
    later = clips(has_cut=[seed < cuts for seed in range(count)], motion=[3] * count)
    assert judge(clips(motion=[3] * count), later).motion == pytest.approx(3 * kept)


def test_a_clip_that_has_lost_the_face_counts_with_a_likeness_of_zero():
    later = clips(identity=[None, None, 0.8], motion=[1.5, None, 3], identity_error=[NO_FACE, NO_FACE, None])
    judged = judge(clips(identity=[0.6] * 3, motion=[3] * 3), later)
    assert (judged.likeness, judged.motion) == pytest.approx((0.8 / 3, 1.5))


@pytest.mark.parametrize(("count", "least"), [(1, 1), (3, 1), (4, 3), (5, 4), (6, 4), (9, 6), (13, 9)])
def test_a_checkpoint_needs_two_thirds_of_its_clips_or_one_of_very_few(count, least):
    def judged_steps(scored):
        later = clips(identity=[0.6] * scored + [None] * (count - scored))
        return [candidate.step for candidate in candidates.judge_round(clips(identity=[0.5] * count), {50: later})]

    assert (judged_steps(least), judged_steps(least - 1)) == ([0, 50], [0])


@pytest.mark.parametrize(("count", "least"), [(6, 3), (7, 4)])
def test_an_extra_reward_must_work_on_half_of_the_clips(count, least):
    def scored(number):
        return clips(extra_rewards=[{"hands": 0.7}] * number + [{}] * (count - number))

    estimates = [judge(scored(count), scored(each), tolerances={"hands": 1}).extra for each in (least, least - 1)]
    assert estimates == [{"hands": pytest.approx(0.7)}, {}]


@pytest.mark.parametrize(("common", "shared", "gain"), [(3, 4, 0.3 / 4), (3, 5, 0.3 / 5), (4, 5, 0), (2, 3, 0)])
def test_a_checkpoint_uses_its_own_seeds_if_only_they_are_at_least_four(common, shared, gain):
    """Another checkpoint has only `common` seeds, and this one gains likeness only on its last seed."""
    kept = {25: clips(identity=[0.5] * common), 50: clips(identity=[0.5] * (shared - 1) + [0.8])}
    start, _, judged = candidates.judge(clips(identity=[0.5] * 6, semantics=[7] * 6), kept)
    assert (judged.likeness, start.clips) == (pytest.approx(0.5 + gain), common)


def test_the_share_of_motion_is_a_geometric_mean_of_limited_ratios_with_its_standard_error():
    base = clips(BASE_CLIP, motion=[0.5, 2, 3, 7, 11, 0, 0])
    own = clips(motion=[30, 1.4, 0.1, 9.1, 4.4, 0.09, 0.06])  # Motion up to 2% of the median 3 counts as still.
    ratios = [10, 0.7, 0.1, 1.3, 0.4, 0.09 / 0.06]
    error = stdev(map(math.log, ratios)) / math.sqrt(6)
    assert motion_share(base, own, 6) == pytest.approx((geometric_mean(ratios), error))
    assert motion_share(base, own, 7) is None
    assert motion_share(base[1:2], own, 1) == pytest.approx((0.7, 0))
    assert motion_share(base[1:3], own, 1)[1] == pytest.approx(math.log(7) / 2)


@pytest.mark.parametrize(
    ("same_seed", "other_seed"),
    [([0.7, 0.9], [0.3, 1.6]), ([0.7, 0.9, 0.6], [0.3, 1.6, 2.2]), ([0.3, 1.6], [0.7, 0.9]), ([0.7], [0.3])],
)
def test_ratios_of_equal_seeds_weigh_as_much_more_as_they_vary_less(same_seed, other_seed):
    base = clips(BASE_CLIP, motion=[1] * len(same_seed))
    own = clips(motion=same_seed) + [replace(each, seed=100 + each.seed) for each in clips(motion=other_seed)]
    same, other = ([math.log(ratio) for ratio in ratios] for ratios in (same_seed, other_seed))
    weight = max(1, (variance(other) + 0.01) / (variance(same) + 0.01)) if len(same) > 1 else 1
    expected = math.exp((weight * mean(same) + mean(other)) / (weight + 1))
    assert motion_share(base, own, 1)[0] == pytest.approx(expected)


def test_the_share_of_the_prompt_reward_needs_enough_base_clips():
    base = clips(BASE_CLIP, semantics=[4, 9, 6.5, 3])
    own = clips(semantics=[5, 7, 2.5, 1.5])
    assert [prompt_share(base, own, least) for least in (3, 4, 5)] == pytest.approx([16 / 22.5, 16 / 22.5, None])
    assert [retention.measure(base[:count], own).prompt for count in (3, 4)] == pytest.approx([None, 16 / 22.5])


@pytest.mark.parametrize(("rest", "motion"), [(0.9, 0.6 + 0.9 - 0.6), (0.25, 0.25)])
def test_a_checkpoint_gets_the_starting_shares_and_its_change_on_its_own_prompts(rest, motion):
    base = clips(BASE_CLIP, motion=[2] * 6, semantics=[8] * 6)
    start = clips(motion=[1.2] * 6, semantics=[6, 6, 6, 6, 2, 4])
    later = clips(motion=[2 * rest] * 5, semantics=[7, 7, 7, 7, None])
    _, judged = rounds.judge(base + start, {50: later})
    assert (judged.motion_kept, judged.prompt_kept) == pytest.approx((motion, 5 / 8 + 7 / 8 - 6 / 8))


def test_a_checkpoints_share_is_never_negative_and_needs_four_of_its_clips():
    round_clips = clips(BASE_CLIP, semantics=[10] * 8) + clips(semantics=[9] * 4 + [1] * 4)
    judged = rounds.judge(round_clips, {50: clips(semantics=[2] * 4), 100: clips(semantics=[2] * 3)})
    assert [candidate.prompt_kept for candidate in judged] == [0.5, 0, None]


@pytest.mark.parametrize(("standard_errors", "confidence"), [(1.1, 0), (1.35, 0.25), (1.65, 0.75), (1.9, 1)])
def test_the_guidance_grows_with_the_evidence_of_lost_motion(standard_errors, confidence):
    hpo = recipe.load("wan-480p", {"hpo.motion_guidance": 3.5}).hpo
    start = Retention(0.576, motion_uncertainty=-math.log(0.576) / standard_errors)  # 36% of 0.9 is lost.
    assert retention.guidance_weight(start, hpo) == pytest.approx(7 * 0.6 * confidence)
    assert retention.sparing_exponent(start, hpo) == pytest.approx(1 - 0.36 * confidence)
    assert ("it is reduced" in retention.describe(start, hpo)) is (confidence < 1)


def with_faces(*sizes, area=None):
    """Return a clip whose faces have these distances from the eyes to the mouth. No other distance follows them."""
    faces = [
        [40, 31, 70, 29, 52, 47, 47 + 0.6 * size, 28 + 0.8 * size, 63 + 0.6 * size, 32 + 0.8 * size] for size in sizes
    ]
    return clip("a", TRAINED_CLIP, landmarks=faces, moving_area=area)


@pytest.mark.parametrize(
    ("sizes", "area", "gain"),
    [
        pytest.param([30, 50, 26, 90, 95], 0.4, 1.5 * 2, id="the median of the first three faces"),
        pytest.param([22.5], None, 1.125 ** (2 * 0.25), id="a small change fades in"),
        pytest.param([20 / 1.175], None, 1.175 ** (-2 * 0.75), id="so does a small shrinking"),
        pytest.param([8], 0.06, 0.4 * 0.3, id="a smaller person"),
        pytest.param([8], 0.01, 0.4**3, id="the area shrinks at most with the square"),
        pytest.param([8], 0.5, 0.4, id="the area of a smaller person does not grow"),
        pytest.param([30], math.inf, 1.5**2, id="an area that is not finite"),
    ],
)
def test_the_gain_of_framing_is_the_ratio_of_the_sizes_times_that_of_the_areas(sizes, area, gain):
    assert framing_gain([(with_faces(20, area=0.2), with_faces(*sizes, area=area))]) == pytest.approx(gain)


def select_by_hands(gaps, limit=20, **winner):
    """Select among two clips per prompt, whose reward `hands` differs by these gaps. The losers' likeness is 0.7."""
    losers = clips(identity=[0.7] * len(gaps), extra_rewards=[{"hands": 5.0}] * len(gaps))
    winners = [
        replace(loser, **{"clip_id": f"{loser.seed} by {gap}", "extra_rewards": {"hands": 5.0 + gap}, **winner})
        for loser, gap in zip(losers, gaps)
    ]
    selection = select_pairs("ann", losers + winners, rules(reward_pairs=limit), extra=["hands"])
    problems = [row.problem for row in selection.dropped if "hands" in row.problem]
    return [winner for winner, _ in names(selection.pairs, "P_reward:hands")], problems


def test_a_reward_ranks_by_its_difference_and_ties_below_three_tenths_of_the_upper_quartile():
    ranked, problems = select_by_hands([2.9, 10, 3.1, 40, 6, 1, 7, 0.5, 12], limit=4)
    assert ranked == ["3 by 40", "8 by 12", "1 by 10", "6 by 7"]
    assert problems == [
        "3 P_reward:hands candidates left out: the scores tie",
        "2 P_reward:hands candidates left out: beyond selection.reward_pairs",
    ]


def test_a_rewards_winner_may_be_a_tenth_less_alike():
    counts = [len(select_by_hands([3], identity_reward=each)[0]) for each in (0.7 - 0.1, 0.7 - 0.1 - 1e-9)]
    assert counts == [1, 0]


@pytest.mark.parametrize(
    ("gaps", "limit", "text"),
    [
        ([7, 8, 0, 0, 0], 20, "ranks 2 pairs and teaches almost nothing: in 3 of 5 comparisons, the scores tie"),
        ([7, 8, 9, 0], 2, "ranks 2 pairs and teaches almost nothing: the recipe allows no more"),
        ([7, 8, 9, 6], 1, "ranks 1 pair and teaches almost nothing: the recipe allows no more"),
        ([0, 0], 20, "ranks 0 pairs and teaches almost nothing: in 2 of 2 comparisons, the scores tie"),
    ],
)
def test_the_warning_about_a_reward_counts_its_pairs_and_comparisons(gaps, limit, text):
    assert select_by_hands(gaps, limit)[1][0] == f"the reward hands {text}"


def test_the_pairs_beyond_the_limit_are_counted_for_both_kinds():
    winners = clips(identity=[0.9] * 6, motion=[3] * 6, semantics=[9] * 6)
    copies = [clip(f"copy{each.seed}", "V_still", source_id=each.clip_id) for each in winners]
    losers = clips(BASE_CLIP, identity=[0.1] * 5)
    settings = rules(fronts="prompt", still_copies="own", static_pairs=0, dynamic_pairs=5)
    selection = select_pairs("ann", winners + copies + losers, settings)
    assert [pair.loser_kind for pair in selection.pairs] == [BASE_CLIP] * 3 + ["V_still"] * 2
    assert [row.problem for row in selection.dropped] == ["6 P_dy candidates left out: beyond selection.dynamic_pairs"]


def test_the_reason_for_a_lost_person_gives_the_missing_share():
    dropped = select_pairs("ann", clips(presence=[0.35]), rules()).dropped
    assert dropped[0].problem.endswith("the person is missing from 65% of it")


def test_a_clips_row_has_its_raw_and_scaled_rewards_and_its_fronts():
    scored = clips(identity=[0.5, 0.3], motion=[5, 3], semantics=[7, 4], extra_rewards=[{"hands": 0.6}, {"hands": 0.2}])
    selection = select_pairs("ann", scored, rules(reward_pairs=0), extra=["hands"])
    settings = recipe.load("wan-480p", {"rewards.identity_range": [0.2, 0.8], "rewards.motion_range": [2, 14]}).rewards
    better, worse = reward_rows(scored, selection, settings)
    assert (better.identity, better.motion, better.semantics, better.extra) == (0.5, 5, 7, {"hands": 0.6})
    assert (better.identity_scaled, better.motion_scaled, better.semantics_scaled) == pytest.approx((5.5, 3.25, 7))
    assert [(row.upper_front, row.lower_front) for row in (better, worse)] == [(True, False), (False, True)]


def test_clips_of_other_kinds_and_prompts_change_no_estimate():
    """Their names sort before, between and after those of the clips that count."""
    base = clips(BASE_CLIP, motion=[2, 3, 4, 5], semantics=[9, 8, 7, 6])
    start = clips(motion=[1, 2, 2.5, 4], semantics=[5, 6, 7, 4])
    validation = {50: clips(motion=[1.5, 1.8, 3, 3], semantics=[6, 6, 8, 5])}
    others = [each for kind in ("V_id", "V_still", "V_z") for each in clips(kind, motion=[9] * 4, semantics=[1] * 4)]
    assert rounds.judge(base + start + others, validation) == rounds.judge(base + start, validation)


@pytest.mark.parametrize("prompts", ["ab", "ba"])
def test_a_reward_compares_no_clips_of_different_prompts_or_kinds(prompts):
    scored = clips(prompt=list(prompts), extra_rewards=[{"hands": 1.0}, {"hands": 2.0}])
    scored += [clip(kind, kind, prompt="a", extra_rewards={"hands": 9.0}) for kind in (BASE_CLIP, "V_z")]
    assert names(select_pairs("ann", scored, rules(reward_pairs=5), extra=["hands"]).pairs, "P_reward:hands") == []


def test_other_peoples_clips_are_ignored_and_other_reward_definitions_are_an_error():
    scored = clips(identity=[0.9, 0.1, 0.2, 0.3], identity_id=["ann", "ann", "al", "bo"])
    assert select_pairs("ann", scored, rules()) == select_pairs("ann", scored[:2], rules())
    for definitions in (["person", "acting"], ["person", "acting", "frame"]):
        with pytest.raises(SelectionError, match="different reward definitions"):
            select_pairs("ann", clips(definition=definitions), rules())
