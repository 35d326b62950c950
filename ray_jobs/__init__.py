"""The Ray jobs that train adapters (`customize.py`), pilot settings, generate batches and evaluate other clips.

Start with `method.py`, which lists the stages. It calls `Job` in `job.py`, which hands each stage to Ray:

    Ray Data:   Job.generate_and_score -> clips/passes.py -> runtime/ray_data.py (Dataset.map_batches)
    Ray Train:  Job.train              -> training/trainers.py (TorchTrainer.fit)
    Ray tasks:  Job.run_task           -> steps/short_tasks.py, for example to select the preference pairs

Photo checks, captions and `evaluate.py` each need a single actor pool, which `runtime/ray_data.py` runs.
"""

import os

# Once half of a resource is in use, Ray Data asks the autoscaler for a spare actor, even for a pool of fixed size. A
# pass on all idle GPUs would then add a node. Ray reads these thresholds when `ray.data` is imported.
for _resource in ("CPU", "GPU", "MEMORY", "OBJECT_STORE_MEMORY"):
    os.environ.setdefault(f"RAY_DATA_DEFAULT_CLUSTER_SCALING_UP_{_resource}_UTIL_THRESHOLD", "1e9")
