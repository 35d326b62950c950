"""Tests how many rounds of preference training (HPO) a person gets in an experiment, and which adapter results.

Rewards are scripted instead of coming from networks. Training starts from the fine-tuned adapter "sft". `validated`
keeps each round's best checkpoint until the identity reward reaches the target. It discards a round that is worse, for
example one that keeps less than 80% of the motion of "sft". `fixed` trains without validation.
"""

from __future__ import annotations

from unittest import mock

import pytest

from magicid import recipe
from magicid.laboratory._verdicts import validation_problems
from magicid.laboratory.rounds import Rounds
from magicid.schema import TRAINED_CLIP, Identity, ScoredClip

SETTINGS = {"hpo.steps": 4, "hpo.validate_every": 2, "hpo.rounds": 3, "hpo.target_likeness": 0.6}


def scripted(rewards, overrides=None, trainable=("sft", "sft+2", "sft+4", "sft+4+4")):
    """Return rounds whose adapters are names: "sft+4+2" had four steps in round 1 and two in round 2.

    `rewards` maps a name to its identity, motion and prompt rewards. Other adapters' clips show no face. Only the clips
    of the adapters in `trainable` yield pairs.
    """

    def clips(settings, person, adapter):
        likeness, motion, semantics = rewards.get(adapter, (None, 1.0, 9.0))
        face = likeness and [likeness, (1 - likeness**2) ** 0.5]
        scores = {"embeddings": [face], "motion_reward": motion, "semantics_reward": semantics}
        return [ScoredClip(adapter, TRAINED_CLIP, "ada", "sft", "p", "a person nods", 0, **scores)]

    class Scripted(Rounds):
        def _train(self, adapter, at):
            return {step: f"{adapter}+{step}" for step in at} if adapter in trainable else {}

    repositories = mock.Mock(round_clips=clips, validation_clips=clips)
    settings = recipe.load("face-world", SETTINGS | (overrides or {}))
    ada = Identity("ada", "team", [], references=[[1.0, 0.0]])
    return Scripted("hpo of ada", ada, settings, "sft", mock.Mock(), repositories)


WEAK = {"sft": (0.3, 1.0, 9.0), "sft+4": (0.4, 0.85, 9.0)}


@pytest.mark.parametrize(
    ("rewards", "published", "discarded"),
    [
        (WEAK | {"sft+4": (0.65, 1.0, 9.0)}, "sft+4", [False]),
        (WEAK | {"sft+4+4": (0.7, 0.85, 9.0)}, "sft+4+4", [False, False]),
        (WEAK | {"sft+4+4": (0.45, 0.85, 9.0), "sft+4+4+4": (0.5, 0.85, 9.0)}, "sft+4+4+4", [False] * 3),
        (WEAK | {"sft+4+2": (0.67, 0.85, 9.0), "sft+4+4": (0.7, 0.85, 2.0)}, "sft+4+2", [False, False]),
        (WEAK | {"sft+4+4": (0.7, 0.72, 9.0)}, "sft+4", [False, True]),
        (WEAK, "sft+4", [False, True]),
        (WEAK | {"sft+4": (0.7, 0.1, 9.0)}, "sft", [True]),
        ({"sft": WEAK["sft"]}, "sft", [True]),
    ],
    ids=["target at once", "target later", "limit", "earlier checkpoint", "erosion", "no face", "frozen", "broken"],
)
def test_rounds_end_at_the_target_at_the_limit_or_at_a_worse_round(rewards, published, discarded) -> None:
    adapter, history = scripted(rewards).validated()
    assert (adapter, [outcome.discarded for outcome in history]) == (published, discarded)


def test_a_further_round_without_pairs_keeps_the_current_adapter() -> None:
    adapter, history = scripted(WEAK, trainable=("sft",)).validated()
    assert (adapter, [outcome.discarded for outcome in history]) == ("sft+4", [False, True])


def test_nothing_is_published_if_the_first_round_has_no_pairs() -> None:
    assert scripted(WEAK, trainable=()).validated()[0] is None


def test_without_validation_clips_the_last_step_of_one_round_is_published() -> None:
    assert scripted(WEAK, {"hpo.validation_clips": 0}).validated()[0] == "sft+4"


def test_fixed_rounds_continue_from_the_last_step_whatever_the_rewards() -> None:
    assert scripted({}).fixed(2, (2, 4)) == {2: "sft+4+2", 4: "sft+4+4"}
    assert scripted({}, trainable=()).fixed(2, (2, 4)) == {}


def test_without_hpo_steps_the_sft_adapter_is_published():
    assert scripted(WEAK, {"hpo.steps": 0}).validated() == ("sft", [])


@pytest.mark.parametrize(
    ("rewards", "warnings"),
    [
        (WEAK | {"sft+4+4": (0.1, 0.85, 9.0)}, []),
        ({"sft": (0.5, 1.0, 9.0), "sft+4": (0.7, 0.1, 9.0)}, ["the SFT adapter was published"]),
        ({"sft": (0.1, 1.0, 9.0), "sft+4": (0.2, 1.0, 9.0)}, ["does not resemble the person"]),
    ],
)
def test_the_verdict_has_a_jobs_warnings_about_the_published_adapter(rewards, warnings):
    rounds = scripted(rewards)
    for found, words in zip(validation_problems(rounds.settings, rounds.validated()[1]), warnings, strict=True):
        assert words in found.problem
