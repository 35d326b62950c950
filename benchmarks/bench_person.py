"""Measures the host's work for one person's training, with files of real size, and how long the GPU would wait for it.

    python -m benchmarks.bench_person [--against FOLDER] [--storage disk minio] [--recipe wan-480p]

The adapter has random weights of the published shapes, and the clips are moving photos at the recipe's size. The
job's own code does each operation once, and the totals multiply that by the operation's count in the plan. The plan's
durations for an H100 stand in for the GPU's work. The GPU waits as follows:

- For a checkpoint, it waits as long as the training thread is blocked or, during a background write, wakes up late.
- For a clip's encoding and scoring, it waits after each pass's last clip, and whenever they outlast the next clip.
- For everything else, it waits the whole time, as the only GPU of a run with one person does.

The waits leave out the time in which the measuring thread waits for a core. The kept bytes leave out tables and logs.
Faces are scored with YuNet and SFace. A copy between the host and the GPU is a copy within the host's memory here.
"""

from __future__ import annotations

import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import astuple, replace
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, patch

import torch
from PIL import Image

from benchmarks.bench_mp4 import footage
from benchmarks.host_work import Cost, argument_parser, compare, measuring, published_transformer
from magicid import adapters, recipe, schema, storage
from magicid.clips import generation, wanted
from magicid.clips.mp4 import read_clip
from magicid.operations.planning import plan
from magicid.operations.planning._overheads import PHOTO_CLIP_S
from magicid.operations.planning.random_weights import RandomBackbone
from magicid.operations.planning.sizes import published_sizes
from magicid.recipe import Recipe
from magicid.rewards.identity import IdentityReward
from magicid.rewards.matching import MAX_FACES
from magicid.runs.directory import Run, clip_file
from magicid.training import loop
from magicid.training.checkpoint import CheckpointStore
from magicid.training.loop import Progress, TrainingResult
from magicid.training.lora import state_sha256
from magicid.training.pairs import read_latents, read_text
from magicid.videos._review_copies import encode_copy
from ray_jobs.clips.stages import GenerateClips
from ray_jobs.steps import short_tasks
from ray_jobs.training import worker as training_worker
from ray_jobs.training.turns import Training
from tests.real_faces import identity_folder

PERSON = schema.Identity("ada", "", ["identities/ada/photo-1.png"], "woman")
PROMPTS = [schema.Prompt("p", "a person nods", "training")]
WAIT = "GPU wait in s"
SLICE_S = 0.02  # The training thread needs the GIL after each such slice of the GPU's work.
SCORED_FRAMES = 4
CLEANS_UP = hasattr(short_tasks, "remove_unneeded_files")  # Releases up to 0.9.0 do not.


def own_seconds() -> float:
    """Return the time on a clock that stops while this thread waits for a core, which other programs may occupy."""
    return time.perf_counter() - int(Path("/proc/thread-self/schedstat").read_text().split()[1]) / 1e9


class ShapedBackbone(RandomBackbone):
    """A video model whose adapters, latents, embeddings and frames have their real sizes, but that computes nothing."""

    def __init__(self, settings: Recipe) -> None:
        self._sizes = published_sizes(settings)
        super().__init__(settings, self._sizes, parts=(), device=torch.device("cpu"))
        self.parts = ("transformer", "vae", "text")
        for expert in self.model.experts:
            transformer = published_transformer(settings)
            for module in transformer.modules():  # Its buffers have no storage either.
                for name, buffer in list(module.named_buffers(recurse=False)):
                    setattr(module, name, torch.zeros(buffer.shape))
            setattr(self.pipeline, expert, transformer)
        self.footage = footage(settings.sampling.height, settings.sampling.width)
        self.frames = settings.sampling.frames

    def with_quality(self, quality: str) -> ShapedBackbone:
        return self

    def with_sampling(self, *, steps: int, frames: int) -> ShapedBackbone:
        self.frames = frames
        return self

    def encode_prompts(self, prompts: list[str]) -> dict[str, torch.Tensor]:
        shape = (1, self.recipe.backbone.max_sequence_length, self._sizes.transformer["text_dim"])
        return {"prompt_embeds": torch.rand(shape)}

    def sample_text(self, *_: Any) -> torch.Tensor:
        channels, _, height, width = self.latent_shape()
        return torch.rand(1, channels, (self.frames - 1) // self._sizes.temporal + 1, height, width)

    def encode_video(self, frames: Any) -> torch.Tensor:
        self.frames = frames.shape[1]
        return self.sample_text()

    def decode(self, latents: torch.Tensor) -> Any:
        return self.footage[None, : self.frames]


class Tally:
    """Collects the cost of each operation, and the bytes that a finished person keeps."""

    def __init__(self, run: Run) -> None:
        self.run = run
        self.costs: dict[str, Cost] = {}
        self.kept_bytes = 0.0

    @contextmanager
    def operation(self, name: str, count: float) -> Iterator[Cost]:
        """Measure one of `count` runs of an operation. The GPU waits for all of each, unless the block sets `WAIT`."""
        with measuring() as cost:
            started = own_seconds()
            yield cost
            seconds = own_seconds() - started
        cost.extra = {"count": count, WAIT: count * cost.extra.get(WAIT, seconds)}
        self.costs[name] = cost

    @contextmanager
    def beside_gpu(self, name: str, clips: float, gpu_s: float, runs_per_clip: float = 1.0) -> Iterator[None]:
        """Measure work on one of a pass's clips, during which the GPU generates the next clip for `gpu_s` seconds."""
        with self.operation(name, clips * runs_per_clip) as cost:
            yield
        clip_s = cost.extra[WAIT] / clips
        cost.extra[WAIT] = clip_s + (clips - 1) * max(0.0, clip_s - gpu_s)

    def stored_bytes(self, folder: str) -> int:
        return sum(storage.file_sizes(self.run.path(folder)).values())

    def total(self) -> Cost:
        amounts = [[cost.extra["count"] * value for value in astuple(cost)[:7]] for cost in self.costs.values()]
        seconds, cpu_seconds, read, written, hashed, requests, dollars = map(sum, zip(*amounts))
        memory = max(cost.memory for cost in self.costs.values())
        extra = {WAIT: sum(cost.extra[WAIT] for cost in self.costs.values()), "kept GB": self.kept_bytes / 1e9}
        return Cost(seconds, cpu_seconds, int(read), int(written), int(hashed), round(requests), dollars, memory, extra)


@contextmanager
def simulated_clock() -> Iterator[Callable[[float], None]]:
    """Yield a function that advances the clock by which checkpoints become due."""
    elapsed: list[float] = []
    has_clock = hasattr(loop, "CheckpointWriter")
    with patch("magicid.training._checkpoint_writer.monotonic", lambda: sum(elapsed)) if has_clock else nullcontext():
        yield elapsed.append


def checkpoint_steps(worker: Any, task: Training, step_s: float) -> dict[str, list[int]]:
    """Return the steps after which the worker writes a checkpoint, by the folder of each expert."""
    steps: dict[str, list[int]] = {}
    engine = MagicMock(rank=0, world_size=1, broadcast_object=lambda value: value)

    def take_steps(task: Training, settings: Recipe, store: CheckpointStore, _: object) -> None:
        progress = Progress(engine, store, settings.trainer, 0, "")
        for step in range(1, task.steps + 1):
            advance(step_s)
            progress.log_and_checkpoint(step, task.steps, {}, lambda row: None)

    def note(store: CheckpointStore, checkpoint: Any) -> None:
        steps.setdefault(store.folder, []).append(checkpoint.step)

    with (
        simulated_clock() as advance,
        patch.object(CheckpointStore, "save", note),
        patch.object(worker.backbone, "hold"),
    ):
        for expert in range(len(worker.backbone.model.experts)):
            worker._train_expert(take_steps, expert, task, worker.recipe, MagicMock())
    return steps


def save_while_training(worker: Any, store: CheckpointStore) -> float:
    """Save a checkpoint between two steps, and return the seconds by which that delays the training thread."""
    saved = threading.Event()
    save = CheckpointStore.save

    def save_and_signal(*arguments: Any) -> None:
        try:
            save(*arguments)
        finally:
            saved.set()

    with simulated_clock() as advance, patch.object(CheckpointStore, "save", save_and_signal):
        progress = Progress(worker.engine, store, worker.recipe.trainer, 0, "")
        with getattr(progress, "saving_in_background", nullcontext)():
            advance(3600)
            started = own_seconds()
            progress.log_and_checkpoint(100, 200, {}, lambda row: None)
            slices = 0
            while not saved.is_set():
                time.sleep(SLICE_S)
                slices += 1
    return own_seconds() - started - slices * SLICE_S


def measure_checkpoints(tally: Tally, worker: Any, tasks: list[Training], planned: plan.Plan) -> int:
    """Measure a checkpoint that replaces an older one, and return its bytes. Small files stand for the kept ones."""
    experts = len(worker.backbone.model.experts)
    training_s = {stage.name.lower(): 3600 * stage.hours(planned.speed) for stage in planned.stages}
    count = 0
    for task in tasks:
        for folder, steps in checkpoint_steps(worker, task, training_s[task.stage] / task.steps / experts).items():
            count += len(steps)
            for step in steps[-2:]:
                storage.write_bytes(storage.join(folder, f"{task.stage}-{step:08d}.safetensors"), b"")
    store = CheckpointStore(tally.run.path("measured"), "sft")
    for step in (1, 2):
        storage.write_bytes(storage.join(store.folder, f"sft-{step:08d}.safetensors"), b"")
    with tally.operation("save a checkpoint", count) as cost:
        cost.extra[WAIT] = save_while_training(worker, store)
    cost.extra["% of SFT and HPO"] = 100 * cost.extra[WAIT] / (training_s["sft"] + training_s["hpo"])
    size = tally.stored_bytes("measured")
    storage.remove(store.folder)
    return size


def measure_training(tally: Tally, settings: Recipe, planned: plan.Plan) -> wanted.AdapterFile:
    """Take the adapter through SFT, HPO, its publication and the clean-up, and return the published file."""
    run = tally.run
    with patch.object(training_worker, "load_backbone", lambda *_, **__: ShapedBackbone(settings)):
        worker = training_worker.TrainingWorker(settings, run, engine="torch")
    engine = worker.engine
    experts = len(worker.backbone.model.experts)
    sft, hpo = tasks = [Training("ada", stage, getattr(settings, stage).steps) for stage in ("sft", "hpo")]
    rates = {"learning_rate": 1e-4, "weight_decay": 0.0}

    def write_adapter(task: Training) -> None:
        worker._write(task, [TrainingResult(engine.lora_state(), task.steps, []) for _ in range(experts)])

    with tally.operation("start SFT", experts):
        engine.reset(None, **rates)
    checkpoint_bytes = measure_checkpoints(tally, worker, tasks, planned)
    snapshots = range(settings.hpo.validate_every, hpo.steps, settings.hpo.validate_every) if experts == 1 else ()
    with tally.operation("write a stage's adapter or a snapshot", 2 + len(snapshots)):
        write_adapter(sft)
    with tally.operation("start HPO from the SFT adapter", experts):
        reference = worker._reference(hpo, 0)
        state_sha256(reference)
        engine.set_reference(reference)
        engine.reset(reference, **rates)
    write_adapter(hpo)
    for step in snapshots:
        worker._snapshot_callback(hpo, settings, settings.hpo.validate_every)(step)

    with tally.operation("hash an adapter between two stages", 2 + len(snapshots)):
        adapter = short_tasks.adapter_file(run, hpo.uri())
    manifest = adapters.AdapterManifest("base", "", settings.lora.rank, settings.lora.alpha)
    with tally.operation("publish", 1):
        short_tasks.publish(run, "ada", adapter, manifest, range(0))
    if CLEANS_UP:
        from magicid.operations._training_files import remove_checkpoints

        with tally.operation("clean up", 1):
            for task in tasks:  # Both stages have written the same weights here.
                remove_checkpoints(run, task.uri(), adapter.sha256)
            short_tasks.remove_unneeded_files(run, "ada", keep_snapshots=False)
    checkpoints = [file for file in storage.list_files(run.path("training")) if "/checkpoints" in file]
    tally.kept_bytes += len(checkpoints) * checkpoint_bytes + sum(map(tally.stored_bytes, ("training", "adapters")))
    return adapters.revisions.published_file("ada", adapter.sha256)


def measure_clips(tally: Tally, settings: Recipe, planned: plan.Plan, adapter: wanted.AdapterFile) -> None:
    """Encode, store and score one clip of each kind. The person is among the first, whose SFT is evaluated too."""
    run = tally.run
    backbone = ShapedBackbone(settings)
    with patch.object(generation, "load_backbone", lambda *_, **__: backbone):
        generator = GenerateClips(settings, run, "job").generator
    with tempfile.TemporaryDirectory() as folder:
        faces = IdentityReward.from_pretrained(identity_folder(Path(folder)), threads=1)
        Image.fromarray(backbone.footage[0]).save(Path(folder, "photo.png"))
        storage.upload(Path(folder, "photo.png"), run.path(PERSON.photos[0]))
    tally.kept_bytes += plan.PHOTOS * tally.stored_bytes("identities")
    faces.detect(backbone.footage[0])  # The first call prepares the networks.
    inputs = (settings, "base", PROMPTS)
    clips = {
        "photo": wanted.static_clips(settings, "base", PERSON)[0],
        "training": wanted.trained_clips(*inputs, PERSON, adapter)[0],
        "validation": wanted.candidate_clips(*inputs, PERSON, adapter, 1)[1],
        "held-out": wanted.evaluation_clips(*inputs, PERSON.class_word, "hpo", PERSON, adapter)[2],
    }
    own_stages = [stage for stage in planned.stages if stage.clip_kind and stage.per != plan.CLASS_WORD]
    validated = sum(stage.gpus for stage in own_stages if stage.name == plan.VALIDATION) / settings.hpo.validation_clips
    generator._use_adapter(replace(clips["training"], adapter_sha256="the previous person's"))
    generator.store_prompt(clips["training"].prompt)
    with tally.operation("switch the generator's adapter", 1 + validated + 2):
        generator._use_adapter(clips["training"])

    for name, clip in clips.items():
        stages = [stage for stage in own_stages if stage.clip_kind == clip.kind]
        count = sum(stage.gpus for stage in stages) or plan.PHOTOS  # A stage's `gpus` is the number of its clips.
        gpu_s = sum(3600 * stage.hours(planned.speed) for stage in stages) / count or PHOTO_CLIP_S
        before = tally.stored_bytes("personal")
        with tally.beside_gpu(f"encode and store a {name} clip", count, gpu_s):
            (made,) = generator.make([clip])
        assert made.error is None, made.error
        tally.kept_bytes += count * (tally.stored_bytes("personal") - before)
        with tally.beside_gpu(f"read and decode a {name} clip", count, gpu_s):
            frames, _ = read_clip(run.path(made.video_uri))
        sample = frames[: 1 if name == "photo" else SCORED_FRAMES]  # A photo's frames are equal.
        runs = 1 if name == "photo" else len(frames) / len(sample)
        with tally.beside_gpu(f"score faces in {len(sample)} of a {name} clip's frames", count, gpu_s, runs):
            assert all(faces.detect_all(sample, MAX_FACES))
        if name in ("photo", "training"):
            with tally.operation(f"read a {name} clip for training", count):
                read_text(run.location, made.text_uri)
                for uri in filter(None, (made.latents_uri, made.still_uri)):
                    read_latents(run.location, uri)

    with tally.beside_gpu("encode a held-out clip for reviews", settings.evaluation.clips, gpu_s):
        copy = encode_copy(storage.read_bytes(run.path(clip_file(clips["held-out"], ".mp4"))), labelled=False)
    tally.kept_bytes += settings.evaluation.clips * len(copy)


def measure(root: str, recipe_name: str) -> dict[str, Cost]:
    """Return the cost of one run of each operation, and the totals of one person."""
    torch.set_num_threads(1)
    settings = recipe.load(recipe_name)
    planned = plan.plan(settings)
    tally = Tally(Run(root))
    storage.write_json(tally.run.path("run.json"), {"base_sha256": "base"})
    measure_clips(tally, settings, planned, measure_training(tally, settings, planned))
    total = tally.total()
    total.extra["% of the GPU's work"] = 100 * total.extra[WAIT] / sum(planned.person_seconds().values())
    return {**tally.costs, "one person": total}


if __name__ == "__main__":
    parser = argument_parser(__doc__)
    parser.add_argument("--recipe", default="wan-480p", choices=("wan-480p", "wan22-480p"))
    options = parser.parse_args()
    compare(measure, options, recipe_name=options.recipe)
