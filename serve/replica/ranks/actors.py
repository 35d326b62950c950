"""Runs ranks 1 and above as Ray actors in the replica's placement group. Ray ends them when the replica ends.

Model libraries are imported late, because CUDA reads CUDA_VISIBLE_DEVICES only once, which an import can trigger.
"""

from __future__ import annotations

import os
import tempfile
import threading
from collections.abc import Callable
from importlib import import_module
from typing import TYPE_CHECKING, Any

import ray
from ray.exceptions import RayError, RayTaskError
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from magicid.models.out_of_memory import explain_out_of_memory
from magicid.recipe import Recipe
from magicid.utils.devices import device_name
from serve import logs
from serve.settings import ServeSettings

if TYPE_CHECKING:
    from serve.replica.ranks.channel import Channel


def _assigned_gpu() -> str:
    return ray.get_runtime_context().get_accelerator_ids()["GPU"][0]


class EngineRank:
    """The actor of one rank other than 0."""

    def __init__(self, rank: int, settings: ServeSettings) -> None:
        self._rank = rank
        self._settings = settings
        logs.set_up(settings.log_level)

    def gpu(self) -> str:
        """Return the id of the GPU that Ray assigned to this rank."""
        return _assigned_gpu()

    def prepare(self, gpus: str) -> None:
        """Make all ranks' GPUs visible in rank order, and import the model libraries while rank 0 does the same."""
        os.environ["CUDA_VISIBLE_DEVICES"] = gpus
        import_module("serve.replica.ranks.split_model")

    def load(self, recipe: Recipe, device: str) -> None:
        """Load the transformer and the VAE. `device` is `cuda` or `cpu`."""
        import torch

        from magicid.models.backbones import load_backbone

        if self._settings.threads:
            torch.set_num_threads(self._settings.threads)
        if device == "cuda":
            device = device_name(f"cuda:{self._rank}")
            torch.cuda.set_device(device)
        with explain_out_of_memory("generation", recipe):
            self._backbone = load_backbone(
                recipe, parts=("transformer", "vae"), device=device, only_clips=True, compiler=self._settings.compiler
            )

    def follow(self, store: str) -> None:
        """Connect to rank 0 and run its commands. The call ends only with an error."""
        from serve.replica.ranks.channel import Channel
        from serve.replica.ranks.split_model import Follower

        channel = Channel(store, self._rank, self._settings.ranks, self._backbone.device)
        Follower(self._backbone, channel).follow()


class RankActors:
    """Rank 0's handle to the other ranks. Create it before using CUDA, and then call `load`, `connect` and `watch`."""

    def __init__(self, settings: ServeSettings) -> None:
        group = ray.util.get_current_placement_group()
        assert group is not None, "`replica_resources` requests it"
        actor: Any = ray.remote(num_cpus=0, num_gpus=1)(EngineRank)
        self._actors = [
            actor.options(scheduling_strategy=PlacementGroupSchedulingStrategy(group, rank)).remote(rank, settings)
            for rank in range(1, settings.ranks)
        ]
        # NCCL copies directly only between GPUs that a process sees. Rank 0's comes first, so that it remains the
        # default device in all of the replica's threads.
        gpus = ",".join([_assigned_gpu(), *ray.get([actor.gpu.remote() for actor in self._actors])])
        os.environ["CUDA_VISIBLE_DEVICES"] = gpus
        self._calls = [actor.prepare.remote(gpus) for actor in self._actors]  # The calls that are not awaited yet.

    def load(self, recipe: Recipe, device: str) -> None:
        """Start loading the model on the other ranks, and return at once."""
        self._calls += [actor.load.remote(recipe, device) for actor in self._actors]

    def connect(self, device: str) -> Channel:
        """Wait until the other ranks have loaded the model, and return the channel to them. Raises their errors."""
        import torch

        from serve.replica.ranks.channel import Channel

        ray.get(self._calls)
        with tempfile.NamedTemporaryFile(prefix="magicid-ranks-", delete=False) as store:  # The process group owns it.
            self._calls = [actor.follow.remote(store.name) for actor in self._actors]
            return Channel(store.name, 0, len(self._actors) + 1, torch.device(device))

    def watch(self, on_failure: Callable[[Exception], None]) -> None:
        """Call `on_failure` from a new thread as soon as a rank dies or raises an error.

        The channel alone would not notice this in time: an idle replica sends nothing, and NCCL waits for a dead peer.
        """
        from serve.replica.ranks.channel import RankFailure

        def wait() -> None:
            (ended,), _ = ray.wait(self._calls)
            try:
                ray.get(ended)
            except RayError as error:
                cause = error.cause if isinstance(error, RayTaskError) else None
                on_failure(RankFailure(f"rank {self._calls.index(ended) + 1} failed: {error}", cause))

        threading.Thread(target=wait, name="watch-ranks", daemon=True).start()
