"""The job's metrics, as Prometheus scrapes them from a Ray node.

`head` holds the environment variables for a real Ray head, on which `SCRIPT` reports made-up figures. A `Record` is one
person's id, owner, state and stage. `scrape.kept` renames a metric as the shipped Prometheus configuration does.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from tests.cluster import scrape
from tests.ray_jobs.job import ROOT

SCRIPT = """
import json, sys, time, urllib.error, urllib.request
from types import SimpleNamespace
import ray
from magicid.runs.ledger import Record
from ray_jobs.monitoring.metrics import BatchMetrics, FleetMetrics
from ray_jobs.runtime.gpu_health import GpuId
from ray_jobs.runtime.quarantine import QuarantineMetrics

port, out, headers = int(sys.argv[1]), sys.argv[2], json.loads(sys.argv[3])
ray.init(address="auto", log_to_driver=False, logging_level="ERROR")
worker = ray.get_runtime_context().get_worker_id()
quarantines = QuarantineMetrics()
quarantines.report({GpuId("id", "node-1", "0")})
found = FleetMetrics()
found.spent("ada", {"GenerateClips": 30.0, "ScoreMotion": 2.0, "ScoreIdentity": 0.0})
found.spent(None, {"GenerateClips": 5.0})
found.tried("sft", 2)
waits = Record("bo", "t", arrived=60.0)
found.report([Record("ada", "u", "running", "sft"), waits], now=100.0)
people = [Record("ada", "u", "done", "publish"), Record("bo", "t", "running", "hpo"), Record("cy", "v", arrived=90.0)]
found.report(people, now=100.0)
text, url = "", f"http://127.0.0.1:{port}/metrics"
for _ in range(120):
    time.sleep(0.5)
    try:
        text = urllib.request.urlopen(urllib.request.Request(url, headers=headers), timeout=5).read().decode()
    except OSError:
        continue
    text = "\\n".join(line for line in text.splitlines() if worker in line)  # Other jobs have used this head.
    if "magicid_fleet_device_seconds" in text and "magicid_fleet_queue_age" in text:
        break
try:
    urllib.request.urlopen(url, timeout=5)
except urllib.error.HTTPError as error:
    assert error.code == 401  # nobody reads them without the token
else:
    raise AssertionError("answered without a token")
open(out, "w").write(text)
batch = SimpleNamespace(rows=range(1), outcomes={})
with BatchMetrics().exporting(batch, "s3://bucket/ended"):
    batch.outcomes[0] = SimpleNamespace(status="completed")
"""


@pytest.mark.process_timing
@pytest.mark.slow
@pytest.mark.xdist_group("ray")
def test_prometheus_reads_every_figure(head: dict[str, str], metrics_port: int, tmp_path: Path) -> None:
    out = tmp_path / "metrics"
    headers = json.dumps(scrape.headers(head["RAY_AUTH_TOKEN"]))
    environment = {name: value for name, value in head.items() if name != "RAY_ADDRESS"}  # It names the job server.
    command = [sys.executable, "-c", SCRIPT, str(metrics_port), str(out), headers]
    subprocess.run(command, env=environment, check=True, cwd=tmp_path, timeout=300)
    values: dict[tuple[str, frozenset[tuple[str, str]]], float] = {}
    for line in out.read_text().splitlines():
        if match := re.match(r"(ray_magicid_fleet_\w+)\{(.*)\} (\S+)", line):
            labels = dict(re.findall(r'(\w+)="([^"]*)"', match.group(2)))
            our_labels = {k: v for k, v in labels.items() if k in ("state", "stage", "owner", "identity")}
            values[scrape.kept(match.group(1)).removeprefix("ray_"), frozenset(our_labels.items())] = float(
                match.group(3)
            )

    def value(name: str, **labels: str) -> float:
        return values[f"magicid_fleet_{name}", frozenset(labels.items())]

    assert value("identities", state="done") == 1
    assert value("identities", state="cancelled") == 0
    assert value("under_way", stage="hpo") == 1
    assert value("under_way", stage="sft") == 0  # the newest report counts
    assert value("queue_age_seconds", owner="v") == 10
    assert value("queue_age_seconds", owner="t") == 0  # this owner no longer has a waiting identity
    assert value("quarantined_gpu") == 1
    assert value("attempts_total", stage="sft") == 2
    assert value("device_seconds_total", stage="GenerateClips", identity="ada") == 30
    assert value("device_seconds_total", stage="GenerateClips", identity="shared") == 5
    exported = {name.removeprefix("magicid_fleet_").removesuffix("_total") for name, _ in values}
    assert exported == documented()

    # The alert can tell a finished batch from an aborted one only if the final counts outlive the driver.
    request = urllib.request.Request(f"http://127.0.0.1:{metrics_port}/metrics", headers=json.loads(headers))
    with urllib.request.urlopen(request, timeout=30) as response:
        text = response.read().decode()
    rows = re.findall(r'^(\w+)\{.*batch="s3://bucket/ended".*status="(pending|completed)".*\} (\S+)', text, re.M)
    assert {scrape.kept(name) for name, _, _ in rows} == {"ray_magicid_batch_job_rows"}
    assert {status: float(count) for _, status, count in rows} == {"pending": 0, "completed": 1}


def documented() -> set[str]:
    reference = (ROOT / "docs/reference/metrics.md").read_text()
    return {name.removesuffix("_total") for name in re.findall(r"`ray_magicid_fleet_(\w+)`", reference)}
