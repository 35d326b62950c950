"""A study and a run train the same adapter, so the laboratory's results describe what the training job does.

The run goes through `ray_jobs.method.customize` with the real stages. Only Ray is replaced, by calls in this process.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
import torch
from PIL import Image

from magicid import adapters, recipe
from magicid.backbones import base_sha256
from magicid.clips.prompts import load_prompts
from magicid.laboratory import measuring
from magicid.laboratory.methods import Plan, Variant
from magicid.laboratory.people import CLASS_WORD, people
from magicid.laboratory.study import Study
from magicid.method import retention
from magicid.people.manifests import ManifestRow
from magicid.runs.directory import Run, faces_uri
from ray_jobs import method
from ray_jobs.clips import passes, stages
from ray_jobs.job import Job
from ray_jobs.people.checks import PhotoChecker
from ray_jobs.runtime.ray_data import packed, unpacked
from ray_jobs.scheduling.wave_member import WaveMember
from ray_jobs.training.turns import Ended
from ray_jobs.training.worker import TrainingWorker

# Two rounds with two checkpoints each, both kinds of pair, still copies, the face-identity loss and motion guidance.
SMALLEST = {
    "sampling.frames": 5, "rewards.semantics_frames": 5, "repository.sampling_steps": 4, "repository.trained_clips": 2,
    "repository.base_clips": 1, "selection.static_pairs": 2, "selection.motion_tolerance": 9.0, "sft.steps": 2,
    "sft.batch_size": 1, "hpo.steps": 2, "hpo.batch_size": 1, "hpo.static_share": 0.5, "hpo.learning_rate": 1e-4,
    "hpo.validate_every": 1, "hpo.validation_clips": 1, "hpo.rounds": 2, "hpo.target_likeness": 1.0,
    "stills.times": 0, "hpo.motion_guidance": 0.5, "sft.masked": True,
    "hpo.prompt_contrast": 0.2, "hpo.spare_fast_clips": True, "hpo.head_colour": 80, "hpo.fully_guided_motion": "never",
    "identities.min_photos": 2, "evaluation.clips": 0, "resources.threads": 0, "fleet.memory_limit_gib": 0,
}  # fmt: skip


class JobWithoutRay(Job):
    """Runs the job's stages in this process. A failure is raised instead of being recorded."""

    def __init__(self, settings, run):
        arrivals = mock.Mock(still_wanted=set, rows={})
        prompts = load_prompts(settings.prompts)
        super().__init__(settings, run, base_sha256(settings), prompts, mock.Mock(), mock.Mock(), arrivals, "test")
        run.open(settings, self.base_sha256)
        self.trainers = mock.Mock(train=self.train_here)
        self.worker = TrainingWorker(settings, run, engine="torch")
        clip_stages = [stage for stage in stages.STAGES if stage is not stages.MeasureClips]
        self.stages = stages.StageGroup(of=clip_stages, recipe=settings, run=run, job="test", last=True)

    def check(self, rows):
        (row,) = rows
        PhotoChecker(self.recipe, self.run, self.name).check(row)
        self.person = WaveMember(row, self.run.identity(row.id), self.recipe)
        return [self.person]

    def call(self, function, *arguments, **keywords):
        return function(self.run.location, *arguments, **keywords)

    def train_here(self, trainings, on_progress, on_end):
        for training in trainings:
            self.worker.train(training, lambda step, metrics: None)
            on_end(training.identity_id, Ended("", 1, 0.0))

    def pass_here(self, phase, run, job, clips):
        return (unpacked(self.stages(packed(block))) for block in passes.blocks(clips))

    def _map_isolating_failures(self, people, work):
        return [work(person) for person in people]


def adapter_of_a_run(settings, person, folder):
    photos = [str(folder / f"{number}.png") for number in range(len(person.photos))]
    for file, pixels in zip(photos, person.photos):
        Image.fromarray(pixels).save(file)
    job = JobWithoutRay(settings, Run(str(folder / "run")))
    with mock.patch.object(passes, "_pass", job.pass_here):
        method.customize(
            job,
            [ManifestRow(person.name, photos, class_word=CLASS_WORD, captions=list(person.captions))],
            lambda _: None,
        )
    assert job.run.has(faces_uri(person.name)), "the comparison must cover the face-identity loss"
    assert retention.guidance_weight(job.run.retention(person.name), settings.hpo), "and the motion guidance"
    assert job.person.last_accepted_round == 2, "the comparison must cover a further round"
    return adapters.load(adapters.served(job.run.location, person.name).location + "/" + adapters.WEIGHTS_NAME)


def adapter_of_a_study(settings, person, folder):
    plan = Plan(variants=(Variant("hpo", validated=True),), hpo_steps=(), people=1, prompts=1)
    with (
        ThreadPoolExecutor(1, initializer=measuring._load_networks, initargs=(settings,)) as pool,
        mock.patch("magicid.laboratory.study.people", return_value=[person]),
        mock.patch.object(Study, "_evaluate_references"),
        mock.patch.object(Study, "_evaluate_adapters") as evaluate,
        mock.patch("magicid.laboratory.rows.Rows.read"),
    ):
        study = Study(plan, 0, settings, measuring.Measuring(pool), folder / "study")
        study.run()
    method_name, *_, (adapter,) = evaluate.call_args.args
    assert method_name == "hpo"
    return study.sampler.backbone.lora_state_dict(adapter)


@pytest.fixture
def one_cpu_thread(monkeypatch):
    """Compute on one CPU thread, because rounding depends on the device and on the number of threads."""
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setattr(stages, "own_device", lambda: "cpu")
    monkeypatch.setattr("ray_jobs.people.checks.own_device", lambda: "cpu")
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    with mock.patch.object(torch, "set_float32_matmul_precision"):  # A study would change it for later tests.
        yield
    torch.set_num_threads(threads)


@pytest.mark.slow
@pytest.mark.usefixtures("one_cpu_thread")
def test_a_study_and_a_run_train_identical_weights_over_two_rounds(tmp_path, monkeypatch) -> None:
    # One clip of a barely trained adapter must be enough for a correction.
    monkeypatch.setattr(retention, "MIN_CLIPS", 1)
    monkeypatch.setattr(retention, "INTACT_MOTION", 3.0)
    settings = recipe.load("face-world", SMALLEST)
    (person,) = people("dev", 1, photos=2)
    from_run = adapter_of_a_run(settings, person, tmp_path)
    from_study = adapter_of_a_study(settings, person, tmp_path)
    torch.testing.assert_close(from_study, from_run, rtol=0, atol=0)
