"""Estimates how many more people fit the local disk of a run, for `magicid check` and for a starting job."""

from __future__ import annotations

import bisect
import shutil
from pathlib import Path

from rich.filesize import decimal

from magicid.errors import MagicIDError
from magicid.operations.planning import plan
from magicid.operations.planning._storage import peak_bytes, run_bytes
from magicid.operations.planning.findings import Finding
from magicid.recipe import Recipe

_LOW_BYTES = 2**30  # Ray's logs and the run's tables also need space.


def disk_room(recipe: Recipe, out: str, gpus: float, people: int = 1) -> Finding | None:
    """Say how many people fit into the free space, or return None if `out` is not a folder on this machine.

    Args:
        gpus: the cluster's GPUs, which decide how many people have checkpoints at once. 0 counts as 1.
        people: the number of people who should fit. The finding is a warning if fewer do.
    """
    folder = Path(out.removeprefix("file://"))
    if not folder.is_dir():
        return None
    free = shutil.disk_usage(folder).free
    problem = f"{out} has {decimal(free)} free"
    has_room = free >= _LOW_BYTES
    try:
        planned = plan.without_imports(recipe)
    except MagicIDError:  # The check of the weights reports why the model's sizes cannot be read.
        pass
    else:
        gpus = max(1, int(gpus))
        counts = range(1, free // 1000)
        fitting = bisect.bisect_right(counts, float(free), key=lambda count: peak_bytes(planned, count, gpus))
        has_room = has_room and fitting >= people
        counted = max(people, fitting)
        finished = run_bytes(planned, counted)
        where = f" on {gpus} GPU{'s' * (gpus > 1)}" if recipe.resources.worker_gpus else ""
        problem += (
            f", enough for about {fitting:,} {'person' if fitting == 1 else 'people'}"
            f"{f' of {people:,}' if fitting < people and people > 1 else ''}{where}: "
            f"each keeps an estimated {decimal(int(finished / counted))}, and the run needs up to "
            f"{decimal(int(peak_bytes(planned, counted, gpus) - finished))} more while it trains"
        )
    if has_room:
        return Finding("ok", "disk space", problem, "")
    return Finding(
        "warning", "disk space", problem, "free some space, such as with `magicid prune`, or give another --out"
    )
