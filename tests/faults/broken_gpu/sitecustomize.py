"""Breaks every generator on GPU 0, and the first trainer, in every process that has this folder on its path."""

import os
from pathlib import Path

import wrapt


def raise_ecc_error(*_):
    import torch

    raise getattr(torch, "AcceleratorError", RuntimeError)("CUDA error: uncorrectable ECC error encountered")


@wrapt.when_imported("magicid.clips.generation")
def break_generators(generation):
    if os.environ.get("CUDA_VISIBLE_DEVICES") == "0":
        generation.Generator._latents = raise_ecc_error


@wrapt.when_imported("ray_jobs.training.worker")
def break_the_first_trainer(worker):
    if not (mark := Path(os.environ["MAGICID_TEST_BROKEN"])).exists():
        mark.touch()
        worker._StepMonitor.step = raise_ecc_error
