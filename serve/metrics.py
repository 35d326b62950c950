"""Prometheus metrics of the queue, exported through Ray and at the server's /metrics route.

Labels never contain a prompt, a key or a person's name. /metrics needs no authentication, so tenant names appear only
in Ray's export.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from datetime import datetime

from prometheus_client import CollectorRegistry, Gauge, generate_latest

from serve.readiness import FAILURE_DESCRIPTIONS
from serve.records.queue_statistics import OpenWork, TenantQueue

MAX_TENANTS = 50
OTHER = "other"


class TenantMetrics:
    """Exports the length and age of each tenant's queue as Ray metrics. The dispatcher updates them.

    The first 50 tenants that are seen get their own label, and all later tenants share the label `other`. Labels are
    not reassigned while the process runs, so their number stays bounded even if tenants are added and removed.
    """

    def __init__(self) -> None:
        from ray.serve import metrics as serve_metrics  # The API imports this module and must work without Ray.

        self.waiting = serve_metrics.Gauge(
            "magicid_tenant_waiting_jobs",
            description="Number of queued videos per tenant. Tenants after the first 50 are counted as `other`.",
            tag_keys=("tenant",),
        )
        self.oldest_s = serve_metrics.Gauge(
            "magicid_tenant_oldest_seconds",
            description="Age of each tenant's oldest queued video, in seconds.",
            tag_keys=("tenant",),
        )
        self.labelled: set[str] = set()

    def queues(self, queues: Sequence[TenantQueue]) -> None:
        """Set the gauges from the current queues. Tenants that are not listed are set to zero."""
        values = dict.fromkeys([*self.labelled, OTHER], (0, 0.0))
        for queue in queues:
            if len(self.labelled) < MAX_TENANTS:
                self.labelled.add(queue.tenant)
            label = queue.tenant if queue.tenant in self.labelled else OTHER
            waiting, oldest_s = values.get(label, (0, 0.0))
            values[label] = (waiting + queue.waiting, max(oldest_s, queue.oldest_s))
        for label, (waiting, oldest_s) in values.items():
            self.waiting.set(waiting, tags={"tenant": label})
            self.oldest_s.set(oldest_s, tags={"tenant": label})


def certificate_metrics(expires_at: datetime) -> bytes:
    """Return the expiry of the signing certificate's chain in Prometheus text format."""
    registry = CollectorRegistry()
    description = "Earliest expiry of any certificate in the API's signing chain, in Unix seconds."
    gauge = Gauge("magicid_certificate_expiry_timestamp_seconds", description, registry=registry)
    gauge.set(expires_at.timestamp())
    return generate_latest(registry)


def queue_metrics(
    work: OpenWork | None, replicas: int, failures: Collection[str], take_downs: Mapping[str, int]
) -> bytes:
    """Return the queue size, the number of live replicas and the readiness failures in Prometheus text format.

    Args:
        work: The totals of the queued and running jobs, or None while the database is unavailable.
        failures: The names of the failing `serve.readiness` checks.
        take_downs: The number of unfinished take-downs, by step.
    """
    registry = CollectorRegistry()
    failing = Gauge(
        "magicid_trouble",
        "1 while the readiness check named by `reason`, which is an error code of `/readyz`, fails, otherwise 0.",
        ["reason"],
        registry=registry,
    )
    for reason in FAILURE_DESCRIPTIONS:
        failing.labels(reason).set(reason in failures)
    Gauge("magicid_replicas", "Number of engine replicas that have loaded the model.", registry=registry).set(replicas)
    unfinished = Gauge(
        "magicid_unfinished_take_downs",
        "Number of take-downs that wait at `step`: requests from a storage outage (lookup), records that the run lacks "
        "(record), deleted or expired items whose files remain (removal), and deletions of people (person).",
        ["step"],
        registry=registry,
    )
    for step, count in take_downs.items():
        unfinished.labels(step).set(count)
    gauges = (
        ()
        if work is None
        else (
            ("magicid_queue_jobs", work.queued, "Number of queued videos."),
            ("magicid_running_jobs", work.in_progress, "Number of videos that are being generated."),
            ("magicid_queue_steps", work.queued_steps, "Total number of denoising steps of the queued videos."),
            ("magicid_queue_oldest_seconds", work.oldest_s, "Age of the oldest queued video, in seconds."),
            ("magicid_moderation_clips", work.in_moderation, "Number of finished clips that wait for moderation."),
            (
                "magicid_moderation_oldest_seconds",
                work.moderation_wait_s,
                "Longest current wait of a finished clip for moderation, in seconds.",
            ),
        )
    )
    for name, value, description in gauges:
        Gauge(name, description, registry=registry).set(value)
    return generate_latest(registry)
