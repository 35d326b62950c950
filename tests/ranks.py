"""Runs a function on the ranks of a process group: over NCCL if each can have a GPU, and otherwise over gloo."""

from __future__ import annotations

import os
from datetime import timedelta

import torch
import torch.distributed as dist

from tests import fork_server


def on_ranks(function, folder, *arguments, ranks=2):
    """Return the results of `function(device, *arguments)` in rank order. `folder` receives temporary files."""
    # CUDA does not survive a fork.
    method = "spawn" if torch.cuda.device_count() else fork_server.context().get_start_method()
    torch.multiprocessing.start_processes(_run, (ranks, folder, function, arguments), ranks, start_method=method)
    return [torch.load(folder / f"rank-{rank}.pt", "cpu", weights_only=False) for rank in range(ranks)]


def _run(rank, ranks, folder, function, arguments):
    os.environ["GLOO_SOCKET_IFNAME"] = os.environ["NCCL_SOCKET_IFNAME"] = "lo"
    torch.set_num_threads(1)
    device = torch.device("cpu")
    backend = "gloo"
    if torch.cuda.device_count() >= ranks:
        device = torch.device("cuda", rank)
        backend = "nccl"
        torch.cuda.set_device(device)
    dist.init_process_group(backend, f"file://{folder}/store", timedelta(minutes=3), ranks, rank)
    torch.save(function(device, *arguments), folder / f"rank-{rank}.pt")
    dist.destroy_process_group()
