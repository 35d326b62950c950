"""A replica's `Judge` scores a clip's likeness: the similarity of its faces to each requested person's photos.

A clip is verified if that similarity reaches the face recogniser's threshold. `job_of` names a video's adapters, and
`rate` returns one score for each of them.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from magicid.laboratory.people import StudySubject, people, render_true_clips
from magicid.operations.deletion.sweep import erase_person
from magicid.videos._generation.likeness import Judge
from serve.schema import (
    Likeness,
)
from tests.serve.endpoint import store_identity
from tests.serve.fake_judge import RECIPE, job_of


@pytest.fixture(scope="module")
def subjects() -> dict[str, StudySubject]:
    return dict(zip(("ada", "bruno"), people("test", 2)))


@pytest.fixture(scope="module")
def clips(subjects) -> dict[str, np.ndarray]:
    """Return a rendered clip of each cartoon person, and one of both side by side."""
    prompts = ["a person nods in the kitchen"]
    alone = {name: render_true_clips(subject, prompts, seeds=[3])[0] for name, subject in subjects.items()}
    return alone | {"both": np.concatenate([alone["bruno"], alone["ada"]], axis=2)}


@pytest.fixture
def judge(tmp_path: Path, subjects) -> Judge:
    for name, subject in subjects.items():
        store_identity(str(tmp_path), name, subject.photos)
    return Judge.from_recipe(RECIPE, str(tmp_path))


def test_a_clip_is_verified_only_for_the_person_whom_it_shows(judge, clips) -> None:
    (right,) = judge.rate(job_of("ada"), clips["ada"])
    (wrong,) = judge.rate(job_of("bruno"), clips["ada"])
    assert right.likeness > 0.7 > 0.4 > wrong.likeness
    assert (right.verified, wrong.verified) == (True, False)


def test_an_adapter_without_photos_gets_no_score(judge, clips) -> None:
    (ada_score,) = judge.rate(job_of("ada"), clips["ada"])
    assert judge.rate(job_of("ada", "ink-style"), clips["ada"]) == (ada_score, None)
    assert judge.rate(job_of("ada", "ink-style", side_by_side=True), clips["both"]) == (None, None)


def test_a_clip_without_a_face_scores_zero(judge, clips) -> None:
    black = np.zeros_like(clips["ada"])
    assert judge.rate(job_of("ada"), black) == (Likeness(0.0, verified=False, duplicate_face=False),)


def test_people_side_by_side_are_matched_in_any_position(judge, clips) -> None:
    job = job_of("ada", "bruno", side_by_side=True)
    assert [score.verified for score in judge.rate(job, clips["both"])] == [True, True]
    assert [score.verified for score in judge.rate(job, clips["ada"])] == [True, False]


def test_several_cores_give_the_same_scores(judge, clips, tmp_path: Path) -> None:
    on_three_cores = Judge.from_recipe(RECIPE, str(tmp_path), cores=3)
    for job, clip in ((job_of("ada"), clips["ada"]), (job_of("ada", "bruno", side_by_side=True), clips["both"])):
        assert on_three_cores.rate(job, clip) == judge.rate(job, clip)


def test_a_deleted_person_gets_no_score_even_after_an_earlier_one(judge, clips, tmp_path: Path) -> None:
    assert judge.rate(job_of("ada"), clips["ada"])[0].verified
    erase_person(str(tmp_path), "ada")
    assert judge.rate(job_of("ada"), clips["ada"]) == (None,)


def test_a_missing_recogniser_is_logged_and_is_not_an_error(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    absent = RECIPE.with_overrides({"evaluation.identity": str(tmp_path / "sface")})
    assert absent.evaluation.same_person == 0.363  # SFace's published threshold is known even without its files.
    assert Judge.from_recipe(absent, str(tmp_path)) is None
    (message,) = caplog.messages
    assert f"{tmp_path}/sface" in message


def test_the_recogniser_that_training_uses_may_not_judge(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    recipe = RECIPE.with_overrides({"evaluation.identity": RECIPE.rewards.identity})
    assert Judge.from_recipe(recipe, str(tmp_path)) is None
    assert len(caplog.messages) == 1
