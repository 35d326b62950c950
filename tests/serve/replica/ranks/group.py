"""A replica's ranks without Ray: the test's process is rank 0, and the others are forked from a preloaded process."""

from __future__ import annotations

import os
import tempfile
from contextlib import contextmanager
from unittest import mock

import torch
import torch.distributed as dist

from magicid.models.backbones import load_backbone, strips
from magicid.models.backbones.token_parallel import TokenGroup
from serve.replica.ranks.channel import Channel
from serve.replica.ranks.split_model import Follower
from tests import fork_server

CPU = torch.device("cpu")


@contextmanager
def ranks(function, *arguments, size=2):
    """Run `function(channel, *arguments)` on the other ranks, and yield rank 0's channel."""
    context = fork_server.context()
    with tempfile.NamedTemporaryFile(delete=False) as store, mock.patch.dict(os.environ):
        others = [context.Process(target=_run, args=(store.name, n, size, function, arguments)) for n in range(1, size)]
        for process in others:
            process.start()
        try:
            yield Channel(store.name, 0, size, CPU)
        finally:
            for process in others:
                process.kill()
                process.join()
            dist.destroy_process_group()


def _run(store, rank, size, function, arguments):
    torch.set_num_threads(1)
    function(Channel(store, rank, size, CPU), *arguments)


def follow(channel, recipe):
    ObservedFollower(load_backbone(recipe, parts=("transformer", "vae"), only_clips=True), channel).follow()


def decode_strips(channel, recipe):
    backbone = load_backbone(recipe, parts=("vae",))
    while True:
        strips.decode(backbone, *channel.receive()[1], TokenGroup.of())


class ObservedFollower(Follower):
    """A follower with two more commands, which inspect it and break it."""

    received = 0

    def forward(self, batch, kept, new):
        self.received += len(new)
        super().forward(batch, kept, new)

    def report(self):
        state = {"received": self.received, "held": len(self._adapters), "copies": has_copies(self._model.lora)}
        dist.broadcast_object_list([state], 1)

    def break_at(self, part, fault):
        break_at(self._model.backbone, part, fault)


def report(channel):
    """Return how many adapters rank 1 has received and holds, and whether its buffers contain any."""
    state = [None]
    with channel.command("report"):
        dist.broadcast_object_list(state, 1)
    return state[0]


def has_copies(mixed_lora):
    return any(site.a.any() or site.b.any() for site in mixed_lora._sites.values())


def break_at(backbone, part, fault):
    """Make this process die or run out of memory between two exchanges of the transformer or the decoder."""

    def hook(*_):
        if fault == "death":
            os._exit(1)
        raise torch.OutOfMemoryError("CUDA out of memory")

    layer = backbone.transformer.blocks[1] if part == "transformer" else backbone.pipeline.vae.decoder.conv_out
    layer.register_forward_pre_hook(hook)
