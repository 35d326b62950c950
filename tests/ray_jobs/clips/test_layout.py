"""Tests how the stages that generate and score clips are packed onto GPUs.

A recipe gives each stage a share of one GPU. Stages that fit a GPU together run in the same actor pool, and the others
follow in a later phase. If a scorer has a GPU share, the stages on the CPU get their own pool in the last phase.

In `hunyuan-480p`, the generator has the share 0.51, motion 0.1 and semantics 0.25. In `wan22-480p`, they have 1, 0.2
and 0.4. The recipe `face-world` uses no GPU.
"""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from magicid import recipe
from ray_jobs.clips import layout
from ray_jobs.clips.stages import STAGES, GenerateClips, MeasureClips, ScoreIdentity, ScoreMotion, ScoreSemantics
from ray_jobs.monitoring.metrics import devices

REWARDS = (GenerateClips, ScoreMotion, ScoreSemantics, ScoreIdentity)


def with_shares(name="hunyuan-480p", **shares):
    return recipe.load(name, {f"resources.{pool}.gpus": share for pool, share in shares.items()})


def laid_out(settings, stages=REWARDS):
    """Return each phase as a list of (stage names, GPU share), one for each pool."""
    return [
        [("+".join(stage.name for stage in process.stages), process.gpus) for process in phase.processes]
        for phase in layout.phases(settings, stages)
    ]


def test_scorers_that_fit_beside_the_generator_run_in_each_of_its_processes():
    assert laid_out(with_shares()) == [[("GenerateClips+ScoreMotion+ScoreSemantics", 0.86), ("ScoreIdentity", 0)]]


def test_scorers_follow_a_generator_that_fills_the_gpu():
    assert laid_out(with_shares("wan22-480p")) == [
        [("GenerateClips", 1)],
        [("ScoreMotion+ScoreSemantics", 0.6), ("ScoreIdentity", 0)],
    ]


def test_scorers_that_exceed_a_gpu_together_get_a_phase_each():
    assert laid_out(with_shares(generator=1, motion=0.3, semantics=0.85)) == [
        [("GenerateClips", 1)],
        [("ScoreMotion", 0.3)],
        [("ScoreSemantics", 0.85), ("ScoreIdentity", 0)],
    ]


def test_a_recipe_that_reserves_a_share_for_the_face_recogniser_still_gets_it():
    assert laid_out(with_shares(identity=0.05)) == [[("GenerateClips+ScoreMotion+ScoreSemantics+ScoreIdentity", 0.91)]]
    assert laid_out(with_shares(identity=0.05), (GenerateClips, MeasureClips)) == [
        [("GenerateClips+MeasureClips", 0.56)]
    ]


@pytest.mark.parametrize("generator", [0, 0.25])
def test_small_models_without_scorer_shares_use_one_process(generator):
    assert laid_out(with_shares("face-world", generator=generator)) == [
        [("GenerateClips+ScoreMotion+ScoreSemantics+ScoreIdentity", generator)]
    ]


@pytest.mark.parametrize("name", recipe.shipped())
def test_no_shipped_recipe_reserves_a_gpu_for_onnxruntime(name):
    assert ScoreIdentity.gpu_share(recipe.load(name)) == MeasureClips.gpu_share(recipe.load(name)) == 0


@pytest.mark.parametrize("key", ["motion", "clip", "video", "vbench", "pose", "classifier", "traits"])
def test_an_evaluation_network_in_torch_gets_the_motion_share(key):
    settings = recipe.load("wan22-480p", {f"evaluation.{key}": "models/other"})
    assert laid_out(settings, (GenerateClips, MeasureClips)) == [[("GenerateClips", 1)], [("MeasureClips", 0.2)]]


def test_seconds_on_the_cpu_are_not_counted_as_gpu_seconds():
    assert devices(with_shares())["ScoreIdentity"] == 0


def test_a_recipe_without_gpus_counts_its_cpu_seconds_instead():
    assert devices(with_shares("face-world"))["ScoreIdentity"] == 1


SHARE = st.integers(0, 100).map(lambda percent: percent / 100)


@given(SHARE, SHARE, SHARE, SHARE.filter(bool))
def test_every_phase_fits_one_gpu_and_every_stage_runs_once(generator, identity, motion, semantics):
    settings = with_shares(generator=generator, identity=identity, motion=motion, semantics=semantics)
    phases = layout.phases(settings, STAGES)
    stages = [stage for phase in phases for process in phase.processes for stage in process.stages]
    assert stages[0] is GenerateClips
    assert sorted(stages, key=STAGES.index) == list(STAGES)
    assert [phase.last for phase in phases] == [False] * (len(phases) - 1) + [True]
    for main, *others in (phase.processes for phase in phases):
        assert main.gpus == pytest.approx(sum(stage.gpu_share(settings) for stage in main.stages))
        assert main.gpus <= 1
        assert {bool(stage.gpu_share(settings)) for stage in main.stages} == {bool(main.gpus)}
        assert not any(process.gpus for process in others)


def test_scorer_pools_grow_with_the_work_like_generator_pools():
    def sizes(settings, blocks):
        phases = layout.phases(settings, REWARDS)
        return [phase.pool_size(process, blocks) for phase in phases for process in phase.processes]

    settings = recipe.load("wan22-480p")
    assert sizes(settings, 40) == [40, 10, 10]  # one generator for each block of clips, and one scorer for four
    assert sizes(settings, 1) == [1, 1, 1]
    assert sizes(settings.with_overrides({"resources.generator.max_size": 6}), 40) == [6, 6, 6]
