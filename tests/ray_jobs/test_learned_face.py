"""The job stops a person whose stills do not resemble them, and lets them continue once the check is off.

Stills are sample images from fine-tuning (SFT), scored by their face similarity with the person's photos.
`sft.min_likeness` is the minimum at the last step, and 0 turns the check off. `start` runs the real driver with stubs,
so the tests store the stills themselves, in a callback at the start of SFT.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from magicid import storage
from magicid.method._learned_face import likely_causes
from magicid.operations import status
from magicid.operations.deletion import sweep
from magicid.recipe import recognisers
from magicid.runs import stills
from magicid.runs.directory import Run
from magicid.runs.stills import Still, StillSet
from magicid.schema import ScoredClip
from tests.ray_jobs.instant import manifest, person, settings, start

CHECKED = {"sft__steps": 60, "sft__min_likeness": 0.2, "sft__preview": True, "stills__times": 3}


def scored(step, *scores):
    """Return the stills of one SFT step. A score of None means that the still shows no face."""
    return StillSet(step, [Still("a person", "still.jpg", score) for score in scores])


def run_with_stills(folder, last, rows=None):
    """Run a job in which ada's SFT ends with the stills `last`."""
    out = folder / "run"
    at = {"ada/sft": lambda *_: stills.store(Run(str(out)), "ada", last)}
    return start(manifest(folder, rows or [person("ada")]), out, settings(**CHECKED), at)


@pytest.mark.parametrize(("scores", "words"), [((0.05, 0.15), "match the photos by 0.10"), ((None,), "show no face")])
def test_only_that_person_stops_and_gets_no_clips_or_preview(tmp_path, scores, words) -> None:
    outcome = run_with_stills(tmp_path, scored(60, *scores), [person("ada"), person("bo")])
    ada = outcome.records["ada"]
    assert outcome.states() == {"ada": "failed", "bo": "done"}
    assert (ada.error_code, ada.stage, ada.adapter) == ("face_not_learned", "sft", None)
    assert words in ada.problem
    assert "sft.learning_rate" in ada.action
    run = Run(str(tmp_path / "run"))
    assert storage.list_names(run.path("adapters")) == ["bo"]
    assert {clip.method for clip in run.read_parts("scored/ada", ScoredClip)} == {"photo"}
    assert list(status.read(run).stills) == ["ada"]
    sweep.delete(run.location, "ada")
    assert stills.read(run, "ada") == []


@pytest.mark.parametrize(
    "last",
    [scored(60, 0.3, None), StillSet(60, error="the decoder failed"), scored(40, 0.0)],
    ids=["one still without a face", "failed stills", "no stills of the last step"],
)
def test_a_person_continues_unless_the_last_stills_speak_against_it(tmp_path, last) -> None:
    assert run_with_stills(tmp_path, last).states() == {"ada": "done"}


def test_sft_is_judged_by_its_gain_over_the_stills_at_step_0(tmp_path, monkeypatch) -> None:
    checked = settings(**CHECKED | {"sft__min_likeness": 0.1})
    monkeypatch.setitem(recognisers.BY_FOLDER, checked.rewards.identity, recognisers.BY_FOLDER["auraface"])
    # These are the scores at steps 0, 30 and 60. The last must exceed the first by 0.1, or reach AuraFace's 0.4.
    # If step 0 shows no face, a stranger's typical score of 0.16 takes its place.
    # Stills that never show a face are not judged.
    stopped = {"stranger": (0.15, 0.16, 0.17), "broke-up": (None, 0.2, None), "no-baseline": (None, 0.15, 0.15)}
    passed = {"rising": (0.13, 0.2, 0.25), "lookalike": (0.38, 0.4, 0.42), "no-single-frames": (None, None, None)}
    courses = stopped | passed

    def store(accounts, name):
        for step, score in zip((0, 30, 60), courses[name]):
            stills.store(accounts.run, name, scored(step, score))

    people = manifest(tmp_path, [person(name) for name in courses])
    outcome = start(people, tmp_path / "run", checked, {f"{name}/sft": store for name in courses})
    assert outcome.states() == dict.fromkeys(stopped, "failed") | dict.fromkeys(passed, "done")
    assert "requires 0.25" in outcome.records["stranger"].problem


def test_unreadable_scores_stop_no_one(tmp_path) -> None:
    def damage(accounts, name):
        storage.write_bytes(accounts.run.path(stills.folder_uri(name), "scores.json"), b"{")

    outcome = start(manifest(tmp_path, [person("ada")]), tmp_path / "run", settings(**CHECKED), {"sft": damage})
    assert outcome.states() == {"ada": "done"}


@pytest.mark.parametrize("by_row", [False, True])
def test_a_stopped_person_continues_with_their_sft_adapter_once_the_check_is_off(tmp_path: Path, by_row) -> None:
    out = tmp_path / "run"
    run_with_stills(tmp_path, scored(60, 0.0))
    assert start(manifest(tmp_path, [person("ada")]), out, settings(**CHECKED)).states() == {"ada": "failed"}
    row = person("ada", overrides={"sft.min_likeness": 0}) if by_row else person("ada")
    outcome = start(manifest(tmp_path, [row]), out, settings(**CHECKED | ({} if by_row else {"sft__min_likeness": 0})))
    assert (outcome.states(), outcome.trained) == ({"ada": "done"}, ["ada/hpo"])

    further = start(manifest(tmp_path, [person("ada", training_revision=2)]), out, settings(**CHECKED))
    assert (further.states(), further.trained) == ({"ada": "done"}, ["ada/hpo-2"]), "it does not start from SFT"


@pytest.mark.parametrize(("was_published", "state"), [(True, "done"), (False, "failed")])
def test_a_reused_sft_adapter_is_checked_again_only_if_nothing_was_published(tmp_path, was_published, state) -> None:
    out = tmp_path / "run"
    run_with_stills(tmp_path, scored(60, 0.0))
    if was_published:
        start(manifest(tmp_path, [person("ada")]), out, settings(**CHECKED | {"sft__min_likeness": 0}))
    row = person("ada", training_revision=2, overrides={"hpo.beta": 300})
    outcome = start(manifest(tmp_path, [row]), out, settings(**CHECKED))
    assert (outcome.states(), outcome.trained) == ({"ada": state}, ["ada/hpo"] if was_published else [])


@pytest.mark.parametrize(
    ("course", "cause"),
    [
        ((0.0, 0.09), "sft.steps is too low, because the similarity rose from 0.00"),
        ((0.3, 0.05), "sft.learning_rate is too high, because the similarity fell from 0.30"),
        ((0.2, None), "the images broke up"),
        ((0.01, 0.02), "sft.learning_rate or sft.steps is too low"),
        ((0.02,), "sft.learning_rate or sft.steps is too low"),
    ],
)
def test_the_likely_cause_follows_from_the_course_of_the_similarity(course, cause) -> None:
    assert cause in likely_causes([scored(step, score) for step, score in enumerate(course, 1)])
