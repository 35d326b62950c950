"""A GPU process stores and scores one clip while it denoises the next.

A `StageGroup` is the Ray Data actor that generates and scores clips, and `Overlap` runs two of its clips in threads.
The tests call both directly, with stubs or with the small CPU models of the recipe `face-world`.
"""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from unittest import mock

import numpy as np
import pytest

from magicid import recipe
from magicid.clips import generation
from magicid.clips.prompts import load_prompts
from magicid.clips.wanted import base_clips
from magicid.errors import GpuMemoryError, IdentityError
from magicid.models.backbones import base_sha256
from magicid.rewards.dynamics import MotionReward
from magicid.rewards.scoring import with_motion
from magicid.runs.attempts import Attempts, clip_key
from magicid.runs.directory import Run
from magicid.schema import STATIC_CLIP, Clip, ScoredClip
from ray_jobs.clips import stages
from ray_jobs.clips.overlap import Overlap, overlaps
from tests.ray_jobs.clips.phase_settings import SETTINGS
from tests.rewards.footage import DisFlow, shot

RECIPE = recipe.load("face-world", {**SETTINGS, "repository.base_clips": 3, "selection.rewards": "all"})
STAGES = (stages.GenerateClips, stages.ScoreMotion, stages.ScoreSemantics, stages.ScoreIdentity)
PLAIN = [Clip(name, "V_t", "ada", "sft", "", "", 0) for name in "abcd"]


@pytest.fixture(scope="module")
def wanted():
    return base_clips(RECIPE, base_sha256(RECIPE), load_prompts(RECIPE.prompts), "man")


def group(folder, settings=RECIPE):
    return stages.StageGroup(of=STAGES, recipe=settings, run=Run(str(folder)), job="job")


def rows(process, clips):
    return [replace(row, seconds={}) for row in process.process(clips)]


@pytest.fixture(scope="module")
def expected(tmp_path_factory, wanted):
    """The rows of a process that works on one clip at a time."""
    made = rows(group(tmp_path_factory.mktemp("run"), RECIPE.with_overrides({"repository.attempts": 1})), wanted)
    assert all(None not in (row.motion_reward, row.semantics_reward) for row in made)
    return made


@pytest.mark.slow
def test_the_next_block_is_denoised_during_encoding_and_gives_the_same_rows(tmp_path, monkeypatch, wanted, expected):
    both_denoised = threading.Barrier(2, timeout=60)
    encode = generation.encode_mp4

    def encode_together(*arguments):
        both_denoised.wait()
        return encode(*arguments)

    monkeypatch.setattr(generation, "encode_mp4", encode_together)
    process = group(tmp_path)
    with ThreadPoolExecutor() as calls:
        assert list(calls.map(lambda clip: rows(process, [clip])[0], wanted[:2])) == expected[:2]


@pytest.mark.slow
def test_new_and_stored_clips_are_decoded_once(tmp_path, wanted):
    for _ in ("new", "stored"):
        with mock.patch.object(stages, "decode_mp4", wraps=stages.decode_mp4) as decode:
            rows(group(tmp_path), wanted[:2])
        assert decode.call_count == 2


@pytest.mark.slow
def test_a_clip_that_cannot_be_encoded_is_retried_and_fails_alone(tmp_path, monkeypatch, wanted, expected):
    encode = generation.encode_mp4

    def fail_for_the_first(*arguments):
        video = encode(*arguments)
        if generation.storage.sha256_bytes(video) == expected[0].video_sha256:
            raise ValueError("no encoder")
        return video

    monkeypatch.setattr(generation, "encode_mp4", fail_for_the_first)
    failed, *others = rows(group(tmp_path), wanted)
    assert failed.error == "failed 3 times: ValueError: no encoder"
    assert others == expected[1:]


def test_a_deleted_persons_clip_fails_without_stopping_the_block(tmp_path, monkeypatch):
    def reject(_attempts, _key):
        raise IdentityError("ada was deleted", "remove the row")

    monkeypatch.setattr(stages, "overlaps", lambda *_: True)
    process = stages.StageGroup(of=[], recipe=RECIPE, run=Run(str(tmp_path)), job="job")
    monkeypatch.setattr(Attempts, "begin", reject)
    assert rows(process, PLAIN[:2]) == [ScoredClip(**vars(clip) | {"error": "ada was deleted"}) for clip in PLAIN[:2]]


class Company:
    """Stands in for the stages. Each clip lingers for others to join it, and `met` lists the clips at each start."""

    def __init__(self, out_of_memory=()):
        self.running = []
        self.met = []
        self.out_of_memory = list(out_of_memory)

    def __call__(self, clip, on_turn):
        self.running.append(clip.clip_id)
        self.met.append("".join(self.running))
        on_turn()
        threading.Event().wait(0.05)
        self.running.remove(clip.clip_id)
        if clip.clip_id in self.out_of_memory:
            self.out_of_memory.remove(clip.clip_id)
            raise GpuMemoryError("the GPU ran out of memory", "use a larger one")
        return clip


def overlap_of(company):
    return Overlap(company, lambda clip: clip.clip_id, lambda _: False)


def test_at_most_two_different_clips_run_at_once():
    company = Company()
    clips = [replace(PLAIN[0], identity_id="bo"), *PLAIN]
    assert overlap_of(company).map(clips) == clips
    assert all(len(set(names)) == len(names) <= 2 for names in company.met)


def test_a_clip_that_was_running_when_a_process_died_runs_alone(tmp_path):
    run = Run(str(tmp_path))
    company = Company()
    process = stages.StageGroup(of=[], recipe=RECIPE, run=run, job="job")
    attempts = Attempts(run, "job", 3)
    key = clip_key("Overlap", PLAIN[1])
    process._carry = lambda *_: attempts.count(key)
    assert process._new_overlap().map(PLAIN[1:2]) == [1], "a crash would leave this"
    assert attempts.begin(key) == 1
    process._carry = company
    process._new_overlap().map(PLAIN)
    assert company.met[:3] == ["a", "b", "c"]


def test_after_running_out_of_gpu_memory_clips_run_alone():
    company = Company(out_of_memory="a")
    overlap = overlap_of(company)
    assert overlap.map(PLAIN[:2]) + overlap.map(PLAIN[2:]) == PLAIN
    assert company.met[2:] == ["a", "c", "d"]


@pytest.mark.parametrize("changes", [{"repository.attempts": 1}, {"fleet.memory_limit_gib": 8}])
def test_clips_do_not_overlap_if_one_could_make_another_fail(changes):
    assert overlaps(RECIPE, 0.5)
    assert not overlaps(RECIPE.with_overrides(changes), 0.5)


@pytest.mark.parametrize("definition", ["person", "acting"])
def test_a_repeated_photo_gets_its_motion_reward_without_any_flow(definition):
    model = MotionReward(DisFlow(), definition=definition)
    frames = np.repeat(shot("a1")[:1], 3, axis=0)
    measured = model.measure(frames)
    with mock.patch.object(DisFlow, "forward", side_effect=AssertionError):
        scored = with_motion(ScoredClip("photo", STATIC_CLIP, "ada", "photo", "", "", 0), frames, model)
    assert (scored.motion_reward, scored.has_cut) == (measured.reward, measured.has_cut)
