"""Figures of the queue for Prometheus: through Ray's own exporter, and from the records at /metrics.

No prompt, key or name of a person is a label. /metrics is for anybody who reaches the endpoint, so tenants are named in
Ray's export only.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from prometheus_client import CollectorRegistry, Gauge, generate_latest

from serve.readiness import FAILURE_DESCRIPTIONS
from serve.records.jobs import OpenWork, TenantQueue

MAX_TENANTS, OTHER = 50, "other"


class TenantMetrics:
    """The queues of single tenants, as Ray metrics of the dispatcher. Those beyond the first 50 count as one, `other`.

    A label once given stays given until the process ends; so their number is bounded, however tenants come and go.
    """

    def __init__(self) -> None:
        from ray.serve import metrics as serve_metrics  # the API needs no Ray

        self.waiting = serve_metrics.Gauge(
            "magicid_tenant_waiting_jobs", description="Videos of a tenant that wait.", tag_keys=("tenant",)
        )
        self.oldest_s = serve_metrics.Gauge(
            "magicid_tenant_oldest_seconds",
            description="Age of a tenant's longest-waiting video.",
            tag_keys=("tenant",),
        )
        self.named: set[str] = set()

    def queues(self, found: Sequence[TenantQueue]) -> None:
        """What waits now; a tenant that is not among them has nothing waiting."""
        values = dict.fromkeys([*self.named, OTHER], (0, 0.0))
        for queue in found:
            if len(self.named) < MAX_TENANTS:
                self.named.add(queue.tenant)
            label = queue.tenant if queue.tenant in self.named else OTHER
            waiting, oldest_s = values.get(label, (0, 0.0))
            values[label] = (waiting + queue.waiting, max(oldest_s, queue.oldest_s))
        for label, (waiting, oldest_s) in values.items():
            self.waiting.set(waiting, tags={"tenant": label})
            self.oldest_s.set(oldest_s, tags={"tenant": label})


def queue_metrics(work: OpenWork | None, replicas: int, troubles: Collection[str]) -> bytes:
    """The queue, the engine replicas alive and what is in the way, in Prometheus' text format.

    Args:
        work: None while the database is away.
        troubles: of `serve.readiness`.
    """
    registry = CollectorRegistry()
    found = Gauge("magicid_trouble", "1 while this keeps videos from being made.", ["reason"], registry=registry)
    for reason in FAILURE_DESCRIPTIONS:
        found.labels(reason).set(reason in troubles)
    Gauge("magicid_replicas", "Replicas that are alive.", registry=registry).set(replicas)
    figures = (
        ()
        if work is None
        else (
            ("magicid_queue_jobs", work.queued, "Videos that wait."),
            ("magicid_running_jobs", work.in_progress, "Videos in progress."),
            ("magicid_queue_steps", work.queued_steps, "Denoising steps that wait."),
            ("magicid_queue_oldest_seconds", work.oldest_s, "Age of the longest-waiting video."),
        )
    )
    for name, value, meaning in figures:
        Gauge(name, meaning, registry=registry).set(value)
    return generate_latest(registry)
