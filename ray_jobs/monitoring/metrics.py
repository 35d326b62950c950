"""Exports the jobs' Prometheus metrics through Ray's exporter on the driver's node, which adds the prefix `ray_`.

docs/reference/metrics.md lists the metrics and their labels.

Prometheus keeps a series for every label value, so the label `identity` is bounded. The first `IDENTITIES` identities
of a run get their own value, later ones get `others`, and shared clips get `shared`. The ledger has all figures.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, get_args

from ray.util import metrics as ray_metrics

from magicid import storage
from magicid.recipe import Recipe
from magicid.runs import ledger
from magicid.runs.ledger import Record
from magicid.videos._delivery.results import Status
from ray_jobs.clips.stages import stages_of

if TYPE_CHECKING:
    from magicid.videos._batch.checking import Batch

IDENTITIES = 100
OTHERS = "others"
SHARED = "shared"
_REFRESH_S = 5.0  # Ray exports gauges every 10 s, and drops a series that it has not received for 20 s.


def devices(recipe: Recipe) -> dict[str, float]:
    """Return, for each stage, the factor that converts its elapsed seconds into GPU-seconds.

    The factor is the number of GPUs that the stage requests, which may be a fraction. In a run without GPUs, each
    worker process counts as 1.
    """
    resources = recipe.resources
    trainer = resources.workers_per_slot * (resources.worker_gpus or 1.0)
    on_cpu = 0.0 if resources.generator.gpus else 1.0  # CPU seconds must not be reported as GPU-seconds
    shares = {stage.name: stage.gpu_share(recipe) or on_cpu for stage in stages_of(recipe)}
    return {**shares, "sft": trainer, "hpo": trainer}


class FleetMetrics:
    """The driver's Prometheus gauges and counters. It needs a Ray connection, and its methods do not block."""

    def __init__(self) -> None:
        self._named: set[str] = set()
        gauge = ray_metrics.Gauge
        counter = ray_metrics.Counter
        self.identities = gauge(
            "magicid_fleet_identities",
            "Number of identities in each state: waiting, running, done, failed or cancelled.",
            ("state",),
        )
        self.under_way = gauge("magicid_fleet_under_way", "Number of running identities in each stage.", ("stage",))
        self.ages = gauge(
            "magicid_fleet_queue_age_seconds",
            "Seconds that a tenant's oldest waiting identity has waited; 0 if none is waiting.",
            ("owner",),
        )
        self.attempts = counter(
            "magicid_fleet_attempts",
            "Attempts to generate a clip or to run a training stage, including first attempts.",
            ("stage",),
        )
        self.seconds = counter(
            "magicid_fleet_device_seconds",
            "GPU-seconds used, weighted by GPU share; worker-seconds in a run without GPUs.",
            ("stage", "identity"),
        )

    def spent(self, identity_id: str | None, seconds: Mapping[str, float]) -> None:
        """Add device-seconds per stage for an identity, or for shared clips if `identity_id` is None."""
        for stage, value in seconds.items():
            if value > 0:
                self.seconds.inc(value, {"stage": stage, "identity": self.label(identity_id)})

    def tried(self, stage: str, attempts: int) -> None:
        """Add to a stage's attempt counter."""
        if attempts > 0:
            self.attempts.inc(attempts, {"stage": stage})

    def report(self, records: Collection[Record], now: float) -> None:
        """Set all gauges from the ledger records. `now` is the current time in Unix seconds."""
        states = Counter(record.state for record in records)
        stages = Counter(record.stage for record in records if record.state == ledger.RUNNING)
        # A gauge keeps its last value, so an owner without waiting identities must be set to 0.
        ages = dict.fromkeys({record.owner for record in records}, 0.0)
        for record in records:
            if record.state == ledger.WAITING:
                ages[record.owner] = max(ages[record.owner], now - record.arrived)
        for state in ledger.STATES:
            self.identities.set(states[state], {"state": state})
        for stage in ledger.STAGES:
            self.under_way.set(stages[stage], {"stage": stage})
        for owner, age in ages.items():
            self.ages.set(age, {"owner": owner})

    def label(self, identity_id: str | None) -> str:
        """Return the value of the Prometheus label `identity` for an id.

        To bound the number of series, only the first 100 ids are used as they are, and later ones become `others`.
        None, which stands for clips that several people share, becomes `shared`.
        """
        if identity_id is None:
            return SHARED
        if len(self._named) < IDENTITIES:
            self._named.add(identity_id)
        return identity_id if identity_id in self._named else OTHERS


class BatchMetrics:
    """The Prometheus gauges of one batch job. It needs a Ray connection."""

    def __init__(self) -> None:
        self._rows = ray_metrics.Gauge(
            "magicid_batch_job_rows",
            "Number of a batch's rows with each status: pending, completed, failed, invalid or denied.",
            ("batch", "status"),
        )
        self._stalled_seconds = ray_metrics.Gauge(
            "magicid_batch_job_stalled_seconds",
            "Seconds since a batch's job started or last finished a row.",
            ("batch",),
        )
        self._pending: int | None = None
        self._progress_time = 0.0

    @contextmanager
    def exporting(self, batch: Batch, destination: str) -> Iterator[None]:
        """Export a batch's counts during the block, even while it hangs. Its destination is the label `batch`."""
        has_ended = threading.Event()

        def refresh() -> None:
            while not has_ended.is_set():
                self.report(batch, destination, time.monotonic())
                has_ended.wait(_REFRESH_S)

        thread = threading.Thread(target=refresh, name="batch-metrics", daemon=True)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()
            self.report(batch, destination, time.monotonic())

    def report(self, batch: Batch, destination: str, now: float) -> None:
        """Set all gauges. `now` is a monotonic time in seconds."""
        outcomes = batch.outcomes.copy()  # Another thread adds to them.
        counts = Counter(outcome.status for outcome in outcomes.values())
        counts["pending"] += len(batch.rows) - len(outcomes)
        if counts["pending"] != self._pending:
            self._pending = counts["pending"]
            self._progress_time = now
        labels = {"batch": storage.public_name(destination).rstrip("/")}
        for status in get_args(Status):
            self._rows.set(counts[status], {**labels, "status": status})
        self._stalled_seconds.set(now - self._progress_time, labels)
