"""Shows a face in the narrow model's clips, and records each process's compilations: see ../test_compiled_job.py."""

from __future__ import annotations

import json
import os
from pathlib import Path

from tests.ray_jobs.process_hooks import hook, observe, show_faces

show_faces()
observe("ray_jobs.training.worker", "TrainingWorker._sft", "sft")
observe("ray_jobs.training.worker", "TrainingWorker._hpo", "hpo")
observe("ray_jobs.clips.stages", "GenerateClips.__init__", "generator")


@hook("magicid.models.backbones.compiling", "check_compiled_block")
def record_a_passed_check(check, instance, args, kwargs):
    """Store the device and torch's counters of this process, once a compiled block has passed its check."""
    from torch._dynamo.utils import counters

    check(*args, **kwargs)
    record = {"device": next(args[2].parameters()).device.type, **counters["stats"], **counters["inductor"]}
    Path(os.environ["MAGICID_TEST_EVENTS"], f"compiled.{os.getpid()}").write_text(json.dumps(record))
