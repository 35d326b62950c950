"""Python imports this file at startup in every process of the server that ../test_on_ray.py starts."""

import os
from pathlib import Path

import wrapt


@wrapt.when_imported("serve.replica.deployment")
def compute_on_the_cpu_if_the_gpus_are_only_logical(deployment):
    if "RAY_OVERRIDE_RESOURCES" in os.environ:
        wrapt.wrap_function_wrapper(deployment, "assigned_device", lambda *_: "cpu")


@wrapt.when_imported("serve.replica.clip_writer")
def save_the_frames_before_their_lossy_encoding(clip_writer):
    import numpy as np

    def save(write, writer, args, kwargs):
        job, frames = args[:2]
        np.save(Path(os.environ["MAGICID_TEST_FRAMES"], job.id), frames)
        return write(*args, **kwargs)

    wrapt.wrap_function_wrapper(clip_writer, "ClipWriter.write", save)


@wrapt.when_imported("serve.replica.ranks.split_model")
def run_rank_1_out_of_memory_on_request(split_model):
    import torch

    def run(forward, follower, args, kwargs):
        if Path(os.environ["MAGICID_TEST_FRAMES"], "no-memory").exists():
            raise torch.OutOfMemoryError("CUDA out of memory")
        return forward(*args, **kwargs)

    wrapt.wrap_function_wrapper(split_model, "Follower.forward", run)
