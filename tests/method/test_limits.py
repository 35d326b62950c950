"""Each limit of the method lies exactly where it is documented: a value on the limit passes, and the next one fails.

A `Candidate` starts with a checkpoint's step, face similarity and motion. Step 0 is the adapter from which a round of
preference training (HPO) started, at first the fine-tuned (SFT) adapter.
"""

import math
from dataclasses import replace

import pytest

from magicid import recipe
from magicid.errors import FaceNotLearned
from magicid.method import candidates, retention, rounds
from magicid.method._learned_face import check_stills, likely_causes
from magicid.method._warnings import adapter_warnings, describe_loss_to_sft
from magicid.recipe import Hpo, recognisers
from magicid.runs.stills import Still, StillSet
from magicid.schema import Candidate, Retention

START = Candidate(0, 0.7, 3.0, semantics=8.0, clips=9, extra={"hands": 0.7}, tolerances={"hands": 0.3})
LATER = replace(START, step=50)


def below(value):
    return math.nextafter(value, -math.inf)


def above(value):
    return math.nextafter(value, math.inf)


def with_reward(candidate, name, value):
    return replace(candidate, **({"extra": {name: value}} if name == "hands" else {name: value}))


@pytest.mark.parametrize(
    ("name", "of_sft", "limit"),
    [
        ("likeness", 0.9, 0.7 - 0.05),
        ("motion", 2.0, 0.8 * 3.0),
        ("motion", 3.5, 0.8 * 3.5),
        ("motion", 9.0, 3.0),
        ("semantics", None, 0.9 * 8.0 - 4 / 3),
        ("semantics", 9.5, 0.9 * 9.5 - 4 / 3),
        ("hands", 0.1, 0.7 - 0.3),
        ("hands", 0.8, 0.8 - 0.3),
        ("hands", 5.0, 0.7),
    ],
)
def test_a_checkpoint_is_worse_only_below_a_limit(name, of_sft, limit):
    sft = with_reward(START, name, of_sft)
    values = (limit + 0.01, limit, below(limit))
    verdicts = [rounds.choose([START, with_reward(LATER, name, value)], [sft]).is_worse for value in values]
    assert verdicts == [False, False, True]


@pytest.mark.parametrize("clips", [None, 0, 1])
def test_an_unknown_number_of_clips_allows_the_noise_of_one_clip(clips):
    limit = 0.9 * 8.0 - 4
    checkpoints = [replace(LATER, semantics=value, clips=clips) for value in (limit, below(limit))]
    assert [candidates.is_worse(checkpoint, START) for checkpoint in checkpoints] == [False, True]


def test_a_missing_extra_reward_counts_only_against_the_checkpoint():
    failed = replace(LATER, extra={})
    assert candidates.describe_loss(failed, START) == "hands failed on most clips"
    assert candidates.describe_loss(with_reward(LATER, "hands", 0.2), START) == "hands fell from 0.70 to 0.20"
    assert not candidates.is_worse(with_reward(LATER, "hands", -5.0), replace(START, extra={}))
    assert not candidates.is_worse(replace(failed, tolerances={"hands": math.inf}), START)


@pytest.mark.parametrize(
    ("likeness", "least_share"), [(0.7, 0.8), (0.7 + 0.05, 0.8), (above(0.7 + 0.05), 0.68), (0.95, 0.68)]
)
def test_only_a_clear_gain_in_likeness_excuses_more_lost_motion(likeness, least_share):
    checkpoints = [replace(LATER, likeness=likeness, motion=3.0 * least_share + change) for change in (1e-6, -1e-6)]
    assert [candidates.loses_to_sft(checkpoint, START) for checkpoint in checkpoints] == [False, True]


@pytest.mark.parametrize(("likeness", "step"), [(0.9 - 0.05, 150), (below(0.9 - 0.05), 100)])
def test_the_latest_checkpoint_within_the_noise_of_the_best_likeness_is_chosen(likeness, step):
    kept = [replace(LATER, step=50 * number, likeness=each) for number, each in enumerate((0.9, 0.88, likeness), 1)]
    assert rounds.choose([START, *kept], []).best.step == step


@pytest.mark.parametrize(
    ("name", "highest", "limit"),
    [("motion_kept", 1.3, 0.8), ("motion_kept", 0.7, 0.7 - 0.15), ("prompt_kept", 1.3, 0.9)],
)
def test_a_checkpoint_stays_close_enough_to_the_base_model_down_to_a_limit(name, highest, limit):
    checkpoints = [replace(LATER, **{name: share}) for share in (highest, limit, below(limit))]
    assert candidates.closest_to_base(checkpoints) == checkpoints[:2]


@pytest.mark.parametrize(
    ("number", "likeness", "continues_served", "expected"),
    [
        (1, 0.75, False, (False, True)),
        (1, 0.75, True, (False, True)),
        (1, 0.85, False, (False, False)),
        (1, 0.5, False, (False, True)),
        (1, 0.5, True, (True, False)),
        (2, 0.5, False, None),
        (3, 0.5, True, None),
        (2, 0.75, True, (False, True)),
        (3, 0.75, False, (False, False)),
        (4, 0.75, False, (False, False)),
    ],
)
def test_a_round_is_discarded_held_back_or_continued(number, likeness, continues_served, expected):
    """`expected` says whether the checkpoint is held back, and whether another round follows."""
    choice = rounds.choose([START, replace(LATER, likeness=likeness)], [])
    accepted = rounds.accept(choice, Hpo(rounds=3, target_likeness=0.8), number, continues_served=continues_served)
    assert accepted == (expected and rounds.Accepted(50, choice.best, *expected))


def test_without_validation_only_the_first_round_counts():
    accepted = [rounds.accept(None, Hpo(steps=70), number) for number in (1, 2)]
    assert accepted == [rounds.Accepted(70, None, is_held_back=False, needs_another_round=False), None]


def test_the_reason_for_a_fallback_describes_the_best_checkpoint():
    kept = [replace(LATER, step=step, likeness=likeness) for step, likeness in ((50, 0.6), (100, 0.3), (150, 0.2))]
    choice = rounds.choose([START, *kept], [], starts_from_sft=True)
    assert choice.sft_fallback.endswith("at step 50, face similarity fell from 0.70 to 0.60")
    assert describe_loss_to_sft(rounds.choose([START, *kept], [])) == "face similarity fell from 0.70 to 0.60"
    assert describe_loss_to_sft(rounds.choose([START, LATER], [])) == ""


@pytest.mark.parametrize(("validation", "trained", "may"), [(4, 4, True), (5, 9, True), (3, 9, False), (9, 3, False)])
def test_a_fallback_needs_four_clips_of_both_adapters(validation, trained, may):
    settings = recipe.load("wan-480p", {"hpo.validation_clips": validation, "repository.trained_clips": trained})
    assert rounds.may_fall_back(settings) is may


def test_intermediate_checkpoints_lie_before_the_last_step():
    assert [list(rounds.checkpoint_steps(90, every)) for every in (30, 40, 0)] == [[30, 60], [40, 80], []]


@pytest.mark.parametrize(
    ("name", "limit", "code"),
    [("motion_kept", 0.7, "lost_motion"), ("prompt_kept", 0.8, "lost_prompt"), ("likeness", 0.35, "low_likeness")],
)
def test_a_published_adapter_gets_a_warning_only_below_a_limit(name, limit, code):
    settings = recipe.load("wan-480p", {"identities.outlier_similarity": 0.35})
    warnings = [adapter_warnings(settings, replace(LATER, **{name: each})) for each in (1.0, limit, below(limit))]
    assert list(map(list, warnings)) == [[], [], [code]]


def test_the_likeness_gets_no_warning_if_the_adapter_is_held_or_was_not_trained():
    settings = recipe.load("wan-480p")
    assert list(adapter_warnings(settings, None)) == ["likeness_not_measured"]
    assert adapter_warnings(settings, None, is_held=True) == {}
    assert adapter_warnings(settings.with_overrides({"hpo.steps": 0}), None) == {}


@pytest.mark.parametrize(
    ("start", "hold", "advice"),
    [
        (Retention(0.9), 1, "lower hpo.learning_rate or hpo.steps,"),
        (Retention(below(0.9)), 1, "raise hpo.motion_guidance (now 2),"),
        (Retention(), 1, "raise hpo.motion_guidance (now 2),"),
        (None, 0, "raise hpo.motion_guidance (now 2) and hpo.hold (now 0),"),
    ],
)
def test_lost_motion_is_blamed_on_hpo_only_if_it_was_intact_before(start, hold, advice):
    hpo = Hpo(motion_guidance=2).model_copy(update={"hold": hold})
    assert advice in retention.lost_motion(replace(LATER, motion_kept=0.4), hpo, start).action


@pytest.mark.parametrize(("share", "is_reduced"), [(below(0.9), True), (0.9, False), (1.1, False)])
def test_intact_motion_is_never_described_as_uncertain(share, is_reduced):
    text = retention.describe(Retention(share, motion_uncertainty=0.5), Hpo(motion_guidance=2))
    assert ("it is reduced" in text) is is_reduced


def course(*scores, first_step=0):
    """Return one still for each of these face similarities, at steps that end with step 300."""
    steps = [first_step, *range(302 - len(scores), 301)]
    return [StillSet(step, [Still("a person", "still.jpg", score)]) for step, score in zip(steps, scores)]


@pytest.fixture
def checked(monkeypatch):
    """A recipe whose recogniser scores a stranger with 0.16, and two photos of one person with 0.4."""
    settings = recipe.load("wan-480p", {"sft.steps": 300, "stills.times": 3})
    monkeypatch.setitem(recognisers.BY_FOLDER, settings.rewards.identity, recognisers.BY_FOLDER["auraface"])
    return settings


@pytest.mark.parametrize(
    ("first_step", "first", "limit"),
    [(1, 0.2, 0.125), (0, 0.2, 0.2 + 0.125), (0, None, 0.16 + 0.125), (0, 0.35, 0.4), (0, -0.1, 0.125)],
)
def test_sft_must_reach_the_minimum_and_gain_it_over_the_untrained_model(checked, first_step, first, limit):
    assert check_stills("ada", course(first, 0.9, limit, first_step=first_step), checked, 0.125) == ""
    with pytest.raises(FaceNotLearned) as raised:
        check_stills("ada", course(first, 0.9, below(limit), first_step=first_step), checked, 0.125)
    assert ("as a gain" in raised.value.problem) is (limit > 0.125)


def test_stills_without_a_face_are_excused_only_if_the_untrained_model_showed_none(checked):
    assert "are not checked" in check_stills("ada", course(None, None), checked, 0.1)
    failed_at_first = [StillSet(0, error="the decoder failed"), *course(None, first_step=300)]
    for sets in (course(None, None, first_step=1), course(0.1, None), failed_at_first):
        with pytest.raises(FaceNotLearned, match="show no face"):
            check_stills("ada", sets, checked, 0.1)


@pytest.mark.parametrize(
    ("scores", "cause"),
    [
        ((0.28, 0.3, 0.3 - 0.05), "or sft.steps is too low"),
        ((0.28, 0.3, below(0.3 - 0.05)), "fell from 0.30"),
        ((0.1, 0.12, 0.1 + 0.05), "or sft.steps is too low"),
        ((0.1, 0.12, above(0.1 + 0.05)), "rose from 0.10"),
    ],
)
def test_only_a_clear_change_of_the_similarity_counts_as_a_trend(scores, cause):
    assert cause in likely_causes(course(*scores))
