"""Submits the main job to the benchmark's cluster, follows it, and optionally disturbs it during a large wave."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from benchmarks.real_ray import events, monitor
from benchmarks.real_ray.cluster import Cluster
from benchmarks.real_ray.events import EventLog
from magicid.operations.planning.plan import PHOTOS

SAMPLE_S = 3.0
ENROLLING_TENANT = "app"
DISTURBANCES = ("arrivals", "lost node", "killed driver")


def add_people(folder: Path, names: Sequence[str], **columns: object) -> None:
    """Add people with `PHOTOS` files each to the folder's manifest."""
    manifest = folder / "people.jsonl"
    lines = [manifest.read_text()] if manifest.exists() else []
    for name in names:
        (folder / "photos" / name).mkdir(parents=True)
        photos = [f"photos/{name}/{number}.png" for number in range(PHOTOS)]
        for photo in photos:
            (folder / photo).write_text(photo)
        row = {"id": name, "owner": "team", "photos": photos, "consent": "form 12", "consent_status": "granted"}
        lines.append(json.dumps(row | columns) + "\n")
    (folder / "next.jsonl").write_text("".join(lines))
    (folder / "next.jsonl").replace(manifest)


def run_job(cluster: Cluster, gpus: int, disturbances: Sequence[str] = (), enrolments: int = 0) -> None:
    """Run the job to its end, and submit it again after its driver was killed.

    Args:
        enrolments: the people of another tenant who arrive one by one. The last comes when all others are trained.

    Raises:
        RuntimeError: the job failed, or ended before one of the disturbances.
        OverloadError: it reached the benchmark's limits.
    """
    folder = events.folder()
    log = EventLog(folder)
    people = len((folder / "people.jsonl").read_text().splitlines())
    remaining = list(disturbances)
    submission = _submit(cluster, folder)
    try:
        while submission.poll() is None:
            drivers = log.of("driver")
            monitor.sample(cluster, drivers[-1]["pid"] if drivers else None)
            if remaining and _is_due(remaining[0], log, gpus):
                events.record("disturbance", name=remaining[0])
                if _disturb(remaining.pop(0), cluster, gpus, drivers[-1]["pid"]):
                    submission.wait()
                    submission = _submit(cluster, folder)
            _enrol_due_people(log, people, enrolments)
            time.sleep(SAMPLE_S)
    finally:
        submission.kill()
    if submission.returncode or remaining:
        output = (folder / "job.log").read_text()[-3000:]
        raise RuntimeError(f"the job ended with {submission.returncode}, and without {remaining}:\n{output}")


def wait_for_release(timeout_s: float) -> None:
    """Wait until the autoscaler has released every requested node, but for at most this long."""
    log = EventLog(events.folder())
    deadline = time.monotonic() + timeout_s
    while len(log.of("released")) < len(log.of("requested")) and time.monotonic() < deadline:
        time.sleep(1)


def _enrol_due_people(log: EventLog, people: int, enrolments: int) -> None:
    trainings = sum(not event["person"].startswith("newcomer") for event in log.of("trained"))
    for number in range(len(log.of("enrolment")), enrolments * trainings // (2 * people)):  # SFT and HPO
        add_people(events.folder(), [f"newcomer-{number}"], owner=ENROLLING_TENANT)
        events.record("enrolment", person=f"newcomer-{number}")


def _submit(cluster: Cluster, folder: Path) -> subprocess.Popen[bytes]:
    command = ["ray", "job", "submit", "--address", cluster.jobs_address, "--", "python", "-m"]
    command += ["benchmarks.real_ray.driver", "--strict", "--recipe", f"{folder}/recipe.toml"]
    command += ["--identities", f"{folder}/people.jsonl", "--out", f"{folder}/run"]
    with (folder / "job.log").open("a") as log:
        return subprocess.Popen(command, stdout=log, stderr=subprocess.STDOUT)


def _is_due(disturbance: str, log: EventLog, gpus: int) -> bool:
    """Return whether the large waves have reached the stage in which the disturbance comes."""
    in_large_waves = {name for wave in log.of("wave") if len(wave["people"]) > gpus for name in wave["people"]}
    kind, count = {"arrivals": ("sft", gpus), "lost node": ("sft", 6 * gpus), "killed driver": ("hpo", gpus)}[
        disturbance
    ]
    return sum(event["person"] in in_large_waves for event in log.of(kind)) >= count


def _disturb(disturbance: str, cluster: Cluster, gpus: int, driver_pid: int) -> bool:
    """Cause a disturbance, and return whether the job must be submitted again."""
    if disturbance == "arrivals":
        add_people(events.folder(), ["urgent"], priority=100)
        add_people(events.folder(), ["second-tenant-1", "second-tenant-2"], owner="second")
    elif disturbance == "lost node":
        gpus_per_node = gpus // len(cluster.workers)
        cluster.workers[0].kill()
        cluster.add_node(gpus_per_node)
    else:
        os.kill(driver_pid, signal.SIGKILL)
    return disturbance == "killed driver"
