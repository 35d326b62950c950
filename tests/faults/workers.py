"""Each kind of worker behind one interface. Their handling of errors is real, and their models are stand-ins.

A worker's function takes a `Trial` and each item's person. It yields each item's problem, which is empty after a
success, and raises the error with which the worker stops.
"""

from contextlib import closing
from types import SimpleNamespace
from unittest import mock

import numpy as np
import torch

from magicid import recipe, storage
from magicid.clips import generation
from magicid.runs.attempts import Attempts
from magicid.runs.directory import Run
from magicid.schema import Clip, ScoredClip
from magicid.videos._batch.worker import Task
from magicid.videos._delivery.destination import Destination
from magicid.videos._generation.request import GenerationResult
from ray_jobs.clips import stages
from ray_jobs.runtime.ray_data import pack_block, unpack_block
from ray_jobs.training import trainers, worker_loop
from ray_jobs.training.turns import Training, Turns
from ray_jobs.video_pool import GenerateVideos
from tests.ray_jobs.training.local_actor import LocalActor
from tests.serve.faulty_replica import Replica

RECIPE = recipe.load(
    "face-world", {"resources.generator.gpus": 1, "resources.motion.gpus": 0.1, "resources.threads": 0}
)
FRAMES = np.zeros((1, 16, 16, 3), np.uint8)


class Trial:
    """The faults to inject, and the state that outlasts a worker.

    Attributes:
        errors: The error that the model raises for an item, by the item's number.
        outages: The errors of the next calls of the storage.
        computed: The numbers of the items that the model has started.
    """

    def __init__(self, folder):
        self.folder = folder
        self.run = Run(str(folder / "run"))
        self.job = "first"
        self.errors = {}
        self.outages = []
        self.computed = []

    def compute(self, number):
        self.computed.append(number)
        if number in self.errors:
            raise self.errors[number]

    def with_outages(self, function):
        def call(*arguments, **keywords):
            if self.outages:
                raise self.outages.pop()
            return function(*arguments, **keywords)

        return call


def clips_of(people):
    return [Clip(f"{number:024x}", "V_t", person, "sft", "", "nods", number) for number, person in enumerate(people)]


def generator(trial, people):
    def latents(_, clip):
        trial.compute(clip.seed)
        return torch.zeros(1, 1)

    with (
        mock.patch.object(generation, "load_backbone", return_value=mock.Mock(decode=lambda _: [FRAMES])),
        mock.patch.multiple(generation.Generator, _latents=latents, _stored_text_uri=lambda *_: ""),
        mock.patch.object(storage, "write_arrays", trial.with_outages(storage.write_arrays)),
    ):
        group = stages.StageGroup(of=[stages.GenerateClips], recipe=RECIPE, run=trial.run, job=trial.job)
        yield from [row.error or "" for row in group.process(clips_of(people))]


def scorer(trial, people):
    class Score(stages.ScoreMotion):
        concerns = classmethod(lambda *_: True)
        _frames = trial.with_outages(lambda *_: (FRAMES, 8))

        def setup(self):
            pass

        def score(self, clip, frames, fps):
            trial.compute(clip.seed)
            return clip

    group = stages.StageGroup(of=[Score], recipe=RECIPE, run=trial.run, job=trial.job)
    yield from [row.motion_error or "" for row in group.process([ScoredClip(**vars(c)) for c in clips_of(people)])]


def trainer(trial, people):
    # A person has one training in a stage, so each item is a stage of its own, as with the rounds of HPO.
    turns = Turns([], 2)
    model = SimpleNamespace(train=trial.with_outages(lambda training, *_: trial.compute(training.hpo_round)))
    config = {"recipe": RECIPE, "run": trial.run, "name": "slot", "distributed": False, "token_group": False}
    with (
        mock.patch.multiple(worker_loop, own_device=lambda: "cpu", preload=lambda *_: None),
        mock.patch("ray.get", lambda result: result),
        mock.patch("ray.train.get_context", return_value=SimpleNamespace(get_world_rank=lambda: 0)),
        mock.patch("torch.distributed.destroy_process_group"),
        mock.patch("ray_jobs.training.worker.TrainingWorker", return_value=model),
    ):
        for number, person in enumerate(people):
            turns.add([Training(person, "hpo", 1, hpo_round=number)])
            worker_loop.take_turns({**config, "turns": LocalActor(turns)})
            yield trainers.make_poller(LocalActor(turns), [], print, print, bool)().ended[person].error


def batch_actor(trial, people):
    def make(video):
        trial.compute(video.request.seed)
        return SimpleNamespace(mp4=b"video", result=GenerationResult(video.request.seed, 1, ()))

    def task(number, person):
        request = SimpleNamespace(seed=number, candidates=1, steps=1)
        video = SimpleNamespace(request=request, adapters=[SimpleNamespace(identity_id=person)], check_permission=bool)
        return Task(number, f"{number:024x}", f"{number}.mp4", video)

    destination = Destination(str(trial.folder / "out"))
    pool = mock.Mock(destination=destination, maker=lambda *_: SimpleNamespace(make=make))
    actor = GenerateVideos(pool, RECIPE, Attempts(destination.state, trial.job, 3))
    with mock.patch.object(Destination, "deliver", trial.with_outages(Destination.deliver)):
        outcomes = unpack_block(actor(pack_block([task(number, person) for number, person in enumerate(people)])))
    yield from [outcome.problem for _, outcome in outcomes]


def replica(trial, people):
    (folder := trial.folder / f"replica-{len(trial.computed)}").mkdir()
    replica = Replica(folder)
    replica.sampler.on_decode = lambda seeds: trial.compute(*seeds)
    replica.clips.write = trial.with_outages(replica.clips.write)
    replica.start(take=0)
    with closing(replica.database), closing(SimpleNamespace(close=replica.worker.stop)), mock.patch("gc.collect"):
        for number in range(len(people)):
            job = replica.queue(seed=number)
            outcome = replica.worker.claim_next_job().result(30)
            if replica.worker.failure:
                assert (replica.jobs.get(job.id, "t").status, replica.worker.claim_next_job()) == ("queued", None)
            replica.worker.check_health()
            # A client sees only the code, and the reason is logged.
            yield "" if outcome == "completed" else outcome


WORKERS = [generator, scorer, trainer, batch_actor, replica]
