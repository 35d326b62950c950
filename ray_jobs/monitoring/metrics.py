"""The fleet's figures for Prometheus, through Ray's exporter on the driver's node; there `ray_` comes before a name.

| metric                          | labels          | what                                                             |
|---------------------------------|-----------------|------------------------------------------------------------------|
| magicid_fleet_identities        | state           | identities: waiting, running, done, failed, cancelled            |
| magicid_fleet_under_way         | stage           | running identities in each stage                                 |
| magicid_fleet_queue_age_seconds | owner           | how long the identity of a tenant that waits longest has waited  |
| magicid_fleet_attempts          | stage           | a counter: tries of clips and of training stages                 |
| magicid_fleet_device_seconds    | stage, identity | a counter: GPU-seconds, or those of a worker without a GPU       |

Prometheus keeps a series for every value of a label, so the label `identity` is bounded: the first IDENTITIES of a run
have their own, all later ones are `others`, clips that all share are `shared`. The ledger has the figures of everybody.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping

from ray.util import metrics as ray_metrics

from magicid.recipe import Recipe
from magicid.runs import ledger
from magicid.runs.ledger import Record
from ray_jobs.clips.stages import STAGES

IDENTITIES, OTHERS, SHARED = 100, "others", "shared"


def devices(recipe: Recipe) -> dict[str, float]:
    """Return, for each stage, the factor that converts its seconds into device-seconds.

    The factor is the stage's GPU share. In a run without GPU shares, it is 1 for each worker.
    """
    resources = recipe.resources
    trainer = resources.workers_per_slot * (resources.worker_gpus or 1.0)
    on_cpu = 0.0 if resources.generator.gpus else 1.0  # CPU seconds must not be reported as GPU-seconds
    return {**{stage.name: stage.gpu_share(recipe) or on_cpu for stage in STAGES}, "sft": trainer, "hpo": trainer}


class FleetMetrics:
    """What the driver reports; needs a Ray cluster. Every method is quick."""

    def __init__(self) -> None:
        self._named: set[str] = set()
        gauge, counter = ray_metrics.Gauge, ray_metrics.Counter
        self.identities = gauge("magicid_fleet_identities", "Identities by state.", ("state",))
        self.under_way = gauge("magicid_fleet_under_way", "Running identities by stage.", ("stage",))
        self.ages = gauge("magicid_fleet_queue_age_seconds", "Longest wait of a tenant's identities.", ("owner",))
        self.attempts = counter("magicid_fleet_attempts", "Tries of clips and training stages.", ("stage",))
        self.seconds = counter("magicid_fleet_device_seconds", "Device-seconds spent.", ("stage", "identity"))

    def spent(self, identity_id: str | None, seconds: Mapping[str, float]) -> None:
        """Count device-seconds of an identity; None: of shared clips."""
        for stage, value in seconds.items():
            if value > 0:
                self.seconds.inc(value, {"stage": stage, "identity": self.label(identity_id)})

    def tried(self, stage: str, attempts: int) -> None:
        """Count the tries that something took."""
        if attempts > 0:
            self.attempts.inc(attempts, {"stage": stage})

    def report(self, records: Collection[Record], now: float) -> None:
        """Set every gauge, by everybody's records at `now`, Unix seconds."""
        states = Counter(record.state for record in records)
        stages = Counter(record.stage for record in records if record.state == ledger.RUNNING)
        ages = dict.fromkeys(
            {record.owner for record in records}, 0.0
        )  # a gauge keeps its last value: nobody waits is 0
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
        """The value of the label `identity`."""
        if identity_id is None:
            return SHARED
        if len(self._named) < IDENTITIES:
            self._named.add(identity_id)
        return identity_id if identity_id in self._named else OTHERS
