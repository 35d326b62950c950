"""Tests a pilot's comparison of standard sampling with fast mode, which takes a few steps with a distillation LoRA.

A pilot is a job that compares variants of a recipe on a few people. It compares the two modes only for the unchanged
recipe, `default`. Ray and the models are replaced by stubs.
"""

import json

import pytest

from magicid import adapters, storage
from magicid.adapters import _measurements
from magicid.clips.distillation import pin_lora_hash
from magicid.errors import BackboneError
from magicid.operations._pilot import variants
from magicid.runs.directory import Run
from magicid.schema import EVALUATION_CLIP
from ray_jobs.variants import comparing, modes, training
from tests.distillation import with_fast
from tests.ray_jobs.instant import manifest, person, settings, start

pytestmark = pytest.mark.slow


@pytest.fixture
def run_pilot(tmp_path, monkeypatch):
    """Return a function that runs or resumes a pilot of two people, and returns its work and `comparison.json`.

    `quality` is the mode of the run's own evaluation, and `likeness` is the face similarity of every new clip.
    """
    monkeypatch.setattr(training, "write_report", lambda _: "")
    people = manifest(tmp_path, [person("ada"), person("bob")])
    with_lora = with_fast(settings(evaluation__clips=2), tmp_path / "lora")

    def run(quality="standard", *, compares_modes=True, likeness=0.9, motion=None):
        recipe = pin_lora_hash(with_lora.with_overrides({"evaluation.quality": quality}))
        tried = [variants.DEFAULT, variants.parse("short:hpo.steps=60")]
        design = comparing.Design(recipe, tried, compares_modes=compares_modes)
        work = start(
            people,
            tmp_path / "run",
            recipe,
            likeness=lambda _: likeness,
            motion=lambda _: motion,
            drive=lambda driver: comparing.train_and_compare(driver, design),
        )
        return work, json.loads((tmp_path / "run" / "comparison.json").read_text())

    return run


@pytest.mark.parametrize(
    ("quality", "likeness", "new_clips", "result"),
    [("standard", 0.89, 8, "no worse"), ("fast", 0.99, 8, "worse"), ("both", 0.5, 4, "no worse")],
)
def test_only_the_missing_mode_is_generated(run_pilot, tmp_path, quality, likeness, new_clips, result):
    _, before = run_pilot(quality, compares_modes=False)
    manifests = adapters.list_manifests(str(tmp_path / "run"), "ada")

    work, after = run_pilot(quality, likeness=likeness)

    assert work.events == [EVALUATION_CLIP] * new_clips
    assert after["fast_mode"]["sides"][1]["result"] == result
    named = after["fast_mode"]["recommendation"]["settings"]
    assert sorted(named) == (["batch", "endpoint", "evaluation"] if result == "no worse" else [])
    assert after | {"fast_mode": None} == before
    assert adapters.list_manifests(str(tmp_path / "run"), "ada") == manifests


def test_the_base_models_test_clips_show_that_fast_mode_loses_motion(run_pilot):
    run_pilot(compares_modes=False, motion=4.0)
    work, result = run_pilot(motion=1.0)
    assert set(work.events) == {EVALUATION_CLIP}, "the comparison needs no clips of its own"
    assert [side["quality"] for side in result["fast_mode"]["sides"]] == ["standard", "fast"]
    warning = "fast mode keeps only 25% of the base model's standard motion (2 pairs of clips)"
    assert sum(warning in note for note in result["fast_mode"]["notes"]) == 1


def test_fast_clips_are_kept_until_their_version_is_deleted(run_pilot, tmp_path):
    _, first = run_pilot()
    work, again = run_pilot()
    assert (work.events, again) == ([], first)
    assert first["recommendation"]["variant"] == "short"
    assert "short was not tried in fast mode" in (tmp_path / "run" / "comparison.html").read_text()

    run = Run(str(tmp_path / "run"))
    version = first["sides"][0]["versions"]["ada"]
    row = next(row for row in _measurements.read_mode(run, "ada", version, "fast") if row.method == "hpo")
    storage.write_bytes(clip := run.path(f"personal/ada/{row.clip_id}.mp4"), b"video")
    adapters.delete(run.location, "ada", version)
    assert not storage.exists(clip)


def test_an_unusable_lora_does_not_cost_the_recommendation(run_pilot, monkeypatch):
    def fail(*_, **__):
        raise BackboneError("the LoRA does not fit", "fetch it again")

    monkeypatch.setattr(modes.ModeJob, "generate_and_score", fail)
    _, result = run_pilot()
    assert (result["recommendation"]["variant"], result["fast_mode"]) == ("short", None)
    assert "not compared: the LoRA does not fit" in result["notes"][0]
