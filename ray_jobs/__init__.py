"""The Ray job that trains the adapters."""

import os

# Once half of a resource is in use, Ray Data asks the autoscaler for a spare actor, even for a pool of fixed size. A
# pass on all idle GPUs would then add a node. Ray reads these thresholds when `ray.data` is imported.
for _resource in ("CPU", "GPU", "MEMORY", "OBJECT_STORE_MEMORY"):
    os.environ.setdefault(f"RAY_DATA_DEFAULT_CLUSTER_SCALING_UP_{_resource}_UTIL_THRESHOLD", "1e9")
