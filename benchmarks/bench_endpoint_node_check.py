"""Measure what the node check adds to the start of the API and of a replica on a warm node. The goal is at most 5%.

    python -m benchmarks.bench_endpoint_node_check

The process starts as the API does, and then loads the video model as a replica does. Each check follows its start, so
it is not charged for opening the database, which the start needs anyway. Times are CPU times. The stores are local, and
connecting to Ray and the requests to its head are left out.
"""

from __future__ import annotations

import tempfile
import time
from unittest.mock import Mock

from magicid import recipe
from magicid.models import backbones
from magicid.runs.directory import Run
from magicid.version import VERSION
from serve.api import create_api
from serve.nodes.admission import Admission
from serve.nodes.checks import NodeChecks
from serve.nodes.registry import Process
from serve.nodes.roles import ROLES
from serve.parts import open_parts
from serve.settings import ServeSettings


def print_row(deployment: str, settings: ServeSettings) -> None:
    """Check this node against another's markers, and compare the check's time with this process's time so far."""
    start_s = time.process_time()
    loaded = recipe.load(settings.recipe)
    leader = NodeChecks(settings, "leader")
    Run(settings.adapters).open(loaded, backbones.base_sha256(loaded), {"identity": loaded.rewards.identity})
    markers = leader.write_markers(None)
    api = Process(uses_stores=True, models=leader.check_video_model([]))
    registry = Mock(markers=lambda: markers, processes=lambda: [api])
    began = time.process_time()
    has_passed = Admission("new", ROLES[deployment], VERSION, NodeChecks(settings, "new"), registry).attempt()
    check_s = time.process_time() - began
    assert has_passed
    print(f"| {deployment} | {start_s:.1f} | {1000 * check_s:.0f} | {check_s / start_s:.1%} |")


def main() -> None:
    """Print one row for the API and one for a replica."""
    print("| Process | Start, CPU s | Check, CPU ms | Added |\n|---|---:|---:|---:|")
    with tempfile.TemporaryDirectory() as folder:
        settings = ServeSettings(recipe="demo", data=folder, adapters=f"{folder}/run")
        create_api(settings, open_parts(settings))
        print_row("Api", settings)
        backbones.load_backbone(recipe.load(settings.recipe), device="cpu", only_clips=True)
        print_row("Engine", settings)


if __name__ == "__main__":
    main()
