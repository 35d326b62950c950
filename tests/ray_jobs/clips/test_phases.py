"""A scorer's failure does not lose the clips that are already generated.

Stages that do not fit on one GPU together run in consecutive phases. `SETTINGS` asks for two clips and gives the
generator a whole GPU, so scoring is a second phase. The pools run in this process, with small CPU models.
"""

from __future__ import annotations

from unittest import mock

import pytest
import torch

from magicid import recipe
from magicid.clips.generation import Generator
from magicid.clips.prompts import load_prompts
from magicid.clips.wanted import base_clips
from magicid.errors import MagicIDError
from magicid.models.backbones import base_sha256
from magicid.rewards.dynamics import MotionReward
from magicid.runs.directory import Run
from magicid.schema import ScoredClip
from ray_jobs.clips import passes
from ray_jobs.clips.stages import StageGroup
from ray_jobs.runtime import ray_data
from ray_jobs.runtime.ray_data import pack_block, unpack_block
from tests.ray_jobs.clips.phase_settings import SETTINGS


@pytest.fixture
def started(monkeypatch):
    """Run each phase in this process, and return the list to which the first stage of each phase is appended."""
    names = []

    def in_process(phase, run, job, clips):
        names.append(phase.processes[0].stages[0].name)
        of = [stage for process in phase.processes for stage in process.stages]
        pool = StageGroup(of=of, recipe=phase.recipe, run=run, job=job, last=phase.last)
        return (unpack_block(pool(pack_block(block))) for block in passes.split_into_blocks(clips))

    monkeypatch.setattr(passes, "_stream_through_pools", in_process)
    monkeypatch.setattr(ray_data, "PAUSE_S", 0)
    monkeypatch.setattr(ray_data.gc, "collect", lambda: 0)  # There are no actors to free, and it takes a second.
    return names


@pytest.mark.slow
def test_a_scorer_out_of_memory_stops_the_job_and_the_next_start_generates_nothing_again(
    started, tmp_path, monkeypatch
):
    settings = recipe.load("face-world", SETTINGS)
    run = Run(str(tmp_path))
    wanted = base_clips(settings, base_sha256(settings), load_prompts(settings.prompts), "man")
    generated = []
    finished = []

    with (
        mock.patch.object(MotionReward, "measure", side_effect=torch.OutOfMemoryError()),
        pytest.raises(MagicIDError) as raised,
    ):
        passes.generate_and_score(settings, run, "first", wanted, finished.extend, generated.extend)
    assert "the GPU ran out of memory during motion" in raised.value.problem
    assert "--resources.motion.gpus=1" in raised.value.action
    assert started == ["GenerateClips", *["ScoreMotion"] * ray_data.MAX_FAILED_PASSES], "only the broken phase restarts"
    assert (len(generated), finished) == (2, [])
    assert run.read_parts("scored", ScoredClip) == [], "no row blames the clip"

    monkeypatch.setattr(Generator, "_try", lambda *_: pytest.fail("a finished clip was generated again"))
    made = passes.generate_and_score(settings, run, "second", wanted, finished.extend)
    assert [clip.again for clip in made.values()] == [None, None]
    rows = run.read_parts("scored", ScoredClip)
    assert {row.video_sha256 for row in rows} == {clip.video_sha256 for clip in generated}
    assert all(row.motion_reward is not None and "ScoreIdentity" in row.seconds for row in rows)
