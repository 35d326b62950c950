"""Computes what the first GPU guide's recipe needs from a machine, for `docs/generators/generate.py`."""

from __future__ import annotations

import math
import re
from pathlib import Path

from magicid.operations.planning import _requirements, cards
from magicid.operations.planning._storage import model_bytes
from magicid.operations.planning.disk_space import RESERVE
from magicid.recipe import Recipe
from magicid.utils import markdown
from magicid.utils.machine import minimum_driver

PACKAGES_DOWNLOAD, PACKAGES_DISK = 3.5e9, 6e9  # the approximate bytes of the Python environment


def table(recipe: Recipe) -> str:
    """Return the needs of a recipe on an RTX 4090."""
    models, copy = model_bytes(recipe)
    lock = (Path(__file__).parents[2] / "cluster/requirements.lock").read_text()
    (cuda,) = re.findall(r"^cuda-toolkit==(\d+\.\d+)", lock, re.M)
    disk = {
        "models": models,
        "their optional 16-bit copy": copy,
        "Python packages": PACKAGES_DISK,
        "runs and logs": RESERVE,
    }
    rows = [
        ["NVIDIA driver", f"{minimum_driver(cuda)} or later"],
        ["Host memory", f"{_requirements.host_gib(recipe, cards.get('rtx4090').gib)} GiB"],
        ["CPUs", str(math.ceil(_requirements.cpus(recipe)))],
        ["Disk", _total(disk)],
        ["Download", _total({"models": models, "Python packages": PACKAGES_DOWNLOAD})],
    ]
    return markdown.table(["Resource", "Needed"], rows, 2)


def _total(sizes: dict[str, float]) -> str:
    gigabytes = {name: round(size / 1e9, 1 if size < 10e9 else 0) for name, size in sizes.items()}
    parts = ", ".join(f"{size:g} for {name}" for name, size in gigabytes.items())
    return f"About {sum(gigabytes.values()):.0f} GB: {parts}"
