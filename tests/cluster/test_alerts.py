"""Evaluates the alerts with Prometheus' own `promtool`, which Debian's package `prometheus` contains."""

from __future__ import annotations

import json
import shutil
import subprocess

import pytest

from tests.cluster.manifests import documents
from tests.programs import low_cpu_go_environment

pytestmark = pytest.mark.skipif(not shutil.which("promtool"), reason="promtool is not on PATH")

MINUTES = 90


def assert_fires(folder, alert, series, expected):
    """Check whether an alert fires after `MINUTES`.

    `series` maps names to values in promtool's notation, such as `first value+increase per minute`. The last term is
    continued until the end.
    """
    (rules,) = (d["spec"] for d in documents("monitoring/prometheus.yaml") if d["kind"] == "PrometheusRule")
    query = f'group(ALERTS{{alertname="{alert}", alertstate="firing"}})'
    samples = [{"labels": "{}", "value": 1}] if expected else []
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": f"{values}x{MINUTES}"} for name, values in series.items()],
        "promql_expr_test": [{"expr": query, "eval_time": f"{MINUTES}m", "exp_samples": samples}],
    }
    (folder / "rules.yaml").write_text(json.dumps(rules))  # JSON is YAML, and much quicker to write.
    (folder / "test.yaml").write_text(json.dumps({"rule_files": ["rules.yaml"], "tests": [test]}))
    command = ["promtool", "test", "rules", "test.yaml"]
    result = subprocess.run(command, cwd=folder, env=low_cpu_go_environment(), capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize(
    ("waited_hours", "gpus", "busy", "expected"),
    [
        pytest.param(7, 15, 2, True, id="two of fifteen GPUs are busy"),
        pytest.param(7, 15, 0, True, id="no GPU has ever been busy"),
        pytest.param(7, 0, 0, True, id="the autoscaler gets no node"),
        pytest.param(7, 15, 13, False, id="most GPUs are busy"),
        pytest.param(7, 1, 1, False, id="the only GPU is busy"),
        pytest.param(7, 0, 2, False, id="the workers of a cluster without GPUs are busy"),
        pytest.param(5, 15, 2, False, id="the wait is still short"),
    ],
)
def test_a_long_wait_is_reported_unless_the_gpus_are_busy(tmp_path, waited_hours, gpus, busy, expected):
    series = {
        'ray_magicid_fleet_queue_age_seconds{ray_io_cluster="batch", owner="team"}': f"{waited_hours * 3600}+0",
        # Other clusters must neither hide nor cause the alert.
        'ray_resources{ray_io_cluster="serve", Name="GPU", State="AVAILABLE"}': "100+0",
        'ray_magicid_fleet_device_seconds_total{ray_io_cluster="run-2"}': "0+6000",
    }
    if gpus:
        series['ray_resources{ray_io_cluster="batch", Name="GPU", State="USED"}'] = f"{busy}+0"
        series['ray_resources{ray_io_cluster="batch", Name="GPU", State="AVAILABLE"}'] = f"{gpus - busy}+0"
    if busy:  # A counter has no series until it is first increased.
        series['ray_magicid_fleet_device_seconds_total{ray_io_cluster="batch"}'] = f"0+{60 * busy}"
    assert_fires(tmp_path, "MagicidTenantWaits", series, expected)


@pytest.mark.parametrize(
    ("alert", "series", "healthy", "faulty"),
    [
        ("MagicidVideosRefused", 'magicid_trouble{reason="database"}', "0+0", "1+0"),
        ("MagicidVideosRefused", 'magicid_trouble{reason="node_clips"}', "0+0", "1+0"),
        ("MagicidVideosRefused", 'magicid_trouble{reason="certificate_expired"}', "0+0", "1+0"),
        ("MagicidVideosRefused", 'magicid_trouble{reason="timestamp_authority"}', "0+0", "1+0"),
        (
            "MagicidCertificateExpires",
            "magicid_certificate_expiry_timestamp_seconds",
            f"{31 * 86400}+0",
            f"{29 * 86400}+0",
        ),
        ("MagicidNoMachine", 'magicid_trouble{reason="machine"}', "0+0", "1+0"),
        ("MagicidClipsWait", 'magicid_trouble{reason="moderation_backlog"}', "0+0", "1+0"),
        ("MagicidTakeDownsWait", 'magicid_unfinished_take_downs{step="removal"}', "0+0", "1+0"),
        ("MagicidEndpointAway", 'up{job="magicid/magicid-endpoint"}', "1+0", "0+0"),
        ("MagicidVideosWait", "magicid_queue_oldest_seconds", "600+0", "0+60"),
        ("MagicidVideosFail", 'ray_magicid_videos_total{outcome="generation_failed"}', "0+1", "0+10"),
        ("MagicidIdentitiesFail", 'ray_magicid_fleet_identities{state="failed"}', "5+0", "20+0"),
    ],
)
def test_an_alert_fires_only_for_its_fault(tmp_path, alert, series, healthy, faulty):
    successes = {
        'ray_magicid_videos_total{outcome="completed"}': "0+100",
        'ray_magicid_fleet_identities{state="done"}': "100+0",
    }
    assert_fires(tmp_path, alert, successes | {series: healthy}, False)
    assert_fires(tmp_path, alert, successes | {series: faulty}, True)


@pytest.mark.parametrize(
    ("stalled_seconds", "completed", "failed", "expected"),
    [
        pytest.param("900+0", 100, 6, False, id="slow videos and a few failures"),
        pytest.param("0+60", 0, 0, True, id="no row finishes"),
        pytest.param("0+0", 100, 20, True, id="many rows fail"),
        pytest.param("0+0", 0, 1, False, id="the first row fails"),
    ],
)
def test_a_running_batch_is_reported_if_it_stalls_or_fails(tmp_path, stalled_seconds, completed, failed, expected):
    rows = {"completed": completed, "failed": failed, "pending": 500, "invalid": 500, "denied": 500}
    series = {
        f'ray_magicid_batch_job_rows{{batch="a", status="{status}"}}': f"{count}+0" for status, count in rows.items()
    }
    series['ray_magicid_batch_job_stalled_seconds{batch="a"}'] = stalled_seconds
    series['ray_magicid_batch_job_rows{batch="another", status="completed"}'] = "10000+0"
    assert_fires(tmp_path, "MagicidBatchStalledOrFailing", series, expected)


@pytest.mark.parametrize(
    ("pending_rows_of_jobs", "expected"),
    [
        pytest.param(["9x50 stale _"], True, id="the job ended early"),
        pytest.param(["9x50 0 stale _"], False, id="the job finished"),
        pytest.param(["9x50 stale _", "_x70 9"], False, id="a second job is running"),
        pytest.param(["9x50 stale _", "_x60 9 0 stale _"], False, id="a second job finished"),
    ],
)
def test_a_batch_that_ended_with_pending_rows_is_reported(tmp_path, pending_rows_of_jobs, expected):
    series = {
        f'ray_magicid_batch_job_rows{{batch="a", status="pending", WorkerId="{job}"}}': values
        for job, values in enumerate(pending_rows_of_jobs)
    }
    assert_fires(tmp_path, "MagicidBatchStalledOrFailing", series, expected)


@pytest.mark.parametrize(("values", "expected"), [("0+0", False), ("0x50 1x10 0+0", True), ("1x10 0+0", False)])
@pytest.mark.parametrize(
    "name", ['ray_magicid_fleet_quarantined_gpu{node="a", gpu="0"}', 'ray_magicid_quarantined_gpu{gpu="GPU 0 of a"}']
)
def test_a_quarantine_of_a_job_or_a_replica_is_reported_for_an_hour(tmp_path, name, values, expected):
    assert_fires(tmp_path, "MagicidGpuQuarantined", {name: values}, expected)
