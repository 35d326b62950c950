"""Injects the faults of ../test_quiet_gpus.py into the trainers and replicas that have this folder on their path.

A trainer's stand-in model records each step in MAGICID_TEST_STEPS, and resumes after the last recorded one.
"""

import os
import sys
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import wrapt


def own_gpu():
    import ray

    return int(ray.get_gpu_ids()[0])


class TrainingWorker:
    """On GPU 0, a training's third step has the fault that its person's id names."""

    def __init__(self, *_, **__):
        self.engine = SimpleNamespace(broadcast_object=lambda value: False)

    def train(self, training, report_progress, later_trainings):
        import torch.distributed as dist

        from magicid.errors import NonFiniteLossError

        steps = Path(os.environ["MAGICID_TEST_STEPS"], training.identity_id)
        for step in range(len(steps.read_text()) if steps.exists() else 0, training.steps):
            if (step, own_gpu(), training.identity_id) == (2, 0, "dies"):
                os._exit(1)
            if step == 2 and (training.identity_id == "always-nan" or (own_gpu(), training.identity_id) == (0, "nan")):
                raise NonFiniteLossError("the loss became NaN", "lower the learning rate")
            if dist.is_initialized():
                dist.barrier()
            if not dist.is_initialized() or dist.get_rank() == 0:
                with steps.open("a") as file:
                    file.write(str(own_gpu()))
            report_progress(step + 1, {})


@wrapt.when_imported("ray_jobs.training.worker_loop")
def train_without_a_model(worker_loop):
    worker_loop.preload = lambda *_: None
    sys.modules["ray_jobs.training.worker"] = SimpleNamespace(TrainingWorker=TrainingWorker)


@wrapt.when_imported("serve.replica.deployment")
def compute_on_the_cpu(deployment):
    deployment.assigned_device = lambda: "cpu"


@wrapt.when_imported("magicid.videos._generation.model")
def break_two_replicas(model):
    def forward(function, instance, args, kwargs):
        if own_gpu() == 1:
            threading.Event().wait()  # Like torch while it waits for CUDA, this releases the GIL.
        time.sleep(0.2)
        return function(*args, **kwargs) * (float("nan") if own_gpu() == 0 else 1.0)

    wrapt.wrap_function_wrapper(model, "LocalModel.forward", forward)
