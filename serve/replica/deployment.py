"""The Ray Serve deployment that generates videos. It holds the base model and runs one video per `work()` call."""

from __future__ import annotations

import asyncio
import functools
import logging
import os
import socket
import time
import uuid
from typing import TYPE_CHECKING, Any

import ray

from magicid._faults import this_gpu
from magicid.errors import AdapterError, BackboneError, GpuMemoryError, MagicIDError, StorageError
from magicid.models.out_of_memory import explain_out_of_memory
from magicid.utils.devices import cuda_error, device_name
from ray_jobs.runtime.process_limits import time_limit
from serve import logs
from serve.nodes.registry import is_actor_alive
from serve.replica.optional_model import OptionalModel
from serve.replica.ranks.actors import RankActors
from serve.settings import ServeSettings

if TYPE_CHECKING:
    from ray.serve.handle import DeploymentHandle

    from magicid.clips.steering import Steerer
    from magicid.models.backbones.mixed_lora import LoraWeights
    from magicid.models.backbones.pipeline import PipelineBackbone

_log = logging.getLogger("magicid.serve")
_POLL_S = 0.25
_REST_S = 1.0  # Ray Serve prefers the replica with the fewest open calls, so a resting one keeps each for a while.


def assigned_device() -> str:
    """Return `cuda` if Ray assigned a GPU to this process, and otherwise `cpu`.

    Asking PyTorch is not enough, because Ray does not hide GPUs from a process that requested none.

    Raises:
        MagicIDError: PyTorch cannot use the assigned GPU. Falling back to the CPU would turn minutes into hours.
    """
    import torch

    gpu_ids = ray.get_runtime_context().get_accelerator_ids().get("GPU", [])
    if gpu_ids and not torch.cuda.is_available():
        raise cuda_error() or MagicIDError(
            f"Ray gave a replica on {socket.gethostname()} GPU {gpu_ids[0]}, but torch cannot use CUDA",
            "see whether `nvidia-smi` works there; replica_gpus=0 generates videos on the CPU",
        )
    return device_name("cuda") if gpu_ids else "cpu"


def worker_name() -> str:
    """Return a unique worker name of the form `ACTOR@HOST-PID-RANDOM`.

    The name starts with the Ray actor's name, so that the dispatcher can check whether the worker is still alive.
    """
    actor = ray.get_runtime_context().get_actor_name()
    return f"{actor}@{socket.gethostname()}-{os.getpid()}-{uuid.uuid4().hex[:8]}"


def is_alive(name: str) -> bool:
    """Return whether the Ray actor of the worker with this name is still alive."""
    return is_actor_alive(name.partition("@")[0] or name)


def _load_steerer(backbone: PipelineBackbone) -> Steerer | None:
    """Load the face models for steering. If they are missing or unusable, log why and return None.

    Raises:
        StorageError, GpuMemoryError: The storage is unavailable or the GPU is out of memory. A later call may succeed.
    """
    from magicid.clips.steering import Steerer

    try:
        with explain_out_of_memory("steering", backbone.recipe):
            return Steerer(backbone)
    except StorageError, GpuMemoryError:
        raise
    except MagicIDError as error:
        _log.warning("videos are generated without steering: %s", error)
        return None


def _load_distillation(backbone: PipelineBackbone) -> LoraWeights | None:
    """Load fast mode's LoRA, if the recipe has one. If it is unusable, log why and return None.

    Raises:
        StorageError: The storage is unavailable.
    """
    from magicid.clips import distillation

    try:
        return distillation.load(backbone.recipe, backbone.transformer) if backbone.recipe.fast.lora else None
    except (AdapterError, BackboneError) as error:
        _log.error("fast videos will fail on this replica: %s", error)
        return None


class EngineReplica:
    """The Ray Serve actor that loads the video model and runs a `Worker`, which generates the videos.

    With several GPUs, it is rank 0 and starts one more actor for each other GPU.

    Args:
        settings: `ServeSettings` as plain values.
        moderation: The Moderation deployment, if the endpoint has a policy.
    """

    def __init__(self, settings: dict[str, Any], moderation: DeploymentHandle | None = None) -> None:
        started = time.monotonic()
        self.settings = ServeSettings.model_validate(settings)
        self._ranks = RankActors(self.settings) if self.settings.ranks > 1 else None  # Before any import can use CUDA.
        import torch

        from magicid.models.backbones import load_backbone
        from magicid.operations.planning._clip_limit import ClipLimit
        from magicid.videos._generation.adapter_loading import AdapterLoader
        from magicid.videos._generation.likeness import Judge
        from magicid.videos._generation.sampler import BatchSampler
        from magicid.videos._watermarks import marking_from
        from serve.catalog import absolute
        from serve.moderation.deployment import EngineChecks
        from serve.parts import open_jobs, open_moderation, open_recorded_signer
        from serve.replica.adapter_cache import AdapterCache
        from serve.replica.clip_moderation import ClipModeration
        from serve.replica.clip_writer import ClipWriter
        from serve.replica.gpu import fit_to_gpu
        from serve.replica.metrics import EngineMetrics
        from serve.replica.ranks.split_model import Leader
        from serve.replica.worker import Worker

        logs.set_up(self.settings.log_level)
        if self.settings.threads:
            torch.set_num_threads(self.settings.threads)
        device = assigned_device()
        recipe, cache_bytes = fit_to_gpu(self.settings)
        if self._ranks:
            self._ranks.load(recipe, device)
        metrics = EngineMetrics()
        with time_limit(recipe.fleet.load_limit_s):
            with explain_out_of_memory("generation", recipe):
                backbone = load_backbone(recipe, device=device, only_clips=True, compiler=self.settings.compiler)
                distillation = _load_distillation(backbone)
            channel = self._ranks.connect(device) if self._ranks else None
            model = Leader(backbone, channel) if channel else None
            sampler = BatchSampler(backbone, max_batch=self.settings.max_batch, distillation=distillation, model=model)
        loader = AdapterLoader(backbone.base_sha256, backbone.transformer)
        run = absolute(self.settings.adapters)
        # The rating uses the replica's cores, of which each rank needs at least one.
        cores = max(int(self.settings.replica_cpus), self.settings.ranks, torch.get_num_threads())
        judge = OptionalModel("recogniser for likeness", functools.partial(Judge.from_recipe, recipe, run, cores))
        judge.preload()
        steerer = OptionalModel("recogniser for steering", functools.partial(_load_steerer, backbone))
        if recipe.sampling.steering:  # otherwise most replicas never need it
            with time_limit(recipe.fleet.load_limit_s):
                steerer.preload()
        moderated = open_moderation(self.settings, EngineChecks(moderation, self.settings) if moderation else None)
        self.worker = Worker(
            worker_name(),
            sampler,
            AdapterCache(loader.load, cache_bytes),
            open_jobs(self.settings),
            ClipWriter(
                self.settings.clips_location,
                backbone.base_sha256,
                open_recorded_signer(self.settings),
                visible_label=self.settings.visible_label,
                marking=marking_from(self.settings.watermark, self.settings.watermarker),
            ),
            metrics,
            lease_s=self.settings.lease_s,
            gpus=self.settings.replica_gpus or 1.0,
            gpu_name=this_gpu() if self.settings.replica_gpus else "",
            call_limit_s=ClipLimit(recipe, device).seconds,
            run=run,
            loader=loader,
            judge=judge,
            steerer=steerer,
            moderation=ClipModeration(moderated, self.settings.moderation_frames) if moderated else None,
        )
        if self._ranks and channel:
            channel.on_failure = self.worker.fail
            self._ranks.watch(self.worker.fail)
        self.worker.start()
        _log.info("the model was loaded in %.1f s", time.monotonic() - started)

    async def work(self) -> None:
        """Generate one queued video, if there is one.

        The call returns as soon as another video can take its place in the batch, which may be before the file is
        stored. While only further candidates, moderation or a time stamp remain, the call stays open, so that Ray Serve
        does not stop the replica as idle.
        """
        ending = await asyncio.to_thread(self.worker.claim_next_job)
        if ending is not None:
            await asyncio.wrap_future(ending.slot_freed)
        elif self.worker.is_resting:
            await asyncio.sleep(_REST_S)
        while await asyncio.to_thread(self.worker.is_only_waiting):
            await asyncio.sleep(_POLL_S)

    def check_health(self) -> None:
        """Raise the error that stopped the worker or a rank, if any, so that Ray Serve replaces this replica."""
        self.worker.check_health()

    def __del__(self) -> None:
        worker = getattr(self, "worker", None)
        if worker is not None and worker.failure is None:
            worker.wait_for_finishing_videos()  # Ray Serve ends the process after `shutdown_s`.
            worker.stop()
