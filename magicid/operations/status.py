"""Computes a run's status: tenants, stages, remaining time, cost and failures.

The sources are the ledger, which records each identity's state, and the driver's lease file, which shows whether the
driver is alive.

Everything is read from storage, so no cluster is needed. Costs are in device-seconds: one GPU for one second, or one
worker process for one second if the recipe gives it no GPU.

A run trains one LoRA adapter per identity (person). Stills are sample images from its supervised fine-tuning (SFT). A
verdict says whether a finished adapter is ready for use, and a clip is verified if a face recogniser accepts its face
as the person's.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from functools import cached_property
from typing import Any

from magicid import storage
from magicid.adapters import refusals
from magicid.errors import FaceNotLearned, MagicIDError, StorageError
from magicid.evaluation.verdict import GO_ON, Verdict
from magicid.evaluation.verified import VerifiedShare
from magicid.operations._remaining_time import estimate_remaining_seconds
from magicid.operations._status_cache import StatusCache
from magicid.operations.planning.plan import Plan, of_run
from magicid.runs import lease, ledger, stills
from magicid.runs.directory import Run
from magicid.runs.ledger import Record
from magicid.runs.stills import StillSet

__all__ = [
    "DRIVING",
    "ENDED",
    "FORMAT",
    "GO_ON",
    "INTERRUPTED",
    "LOST",
    "MAX_WITH_STILLS",
    "MAX_WITH_VERIFIED",
    "NEVER",
    "STATES",
    "STOPPED",
    "Driver",
    "NoRun",
    "Status",
    "Tenant",
    "duration",
    "read",
    "to_json",
]

FORMAT = 1  # the version of `to_json`'s output; it increases when a key changes its meaning or is removed
INTERRUPTED = "interrupted"  # running according to the ledger, but no driver is alive; the next job resumes it
STATES = (ledger.WAITING, ledger.RUNNING, INTERRUPTED, ledger.DONE, ledger.FAILED, ledger.CANCELLED)
NEVER = "never started"
DRIVING = "running"
STOPPED = "stopped"
ENDED = "ended"
LOST = "lost"
MAX_WITH_STILLS = 16  # the most identities whose stills are read, because each takes a request to the storage
MAX_WITH_VERIFIED = 50  # the same for the verdict; the report has it for everyone


class NoRun(StorageError):
    """Raised for a location where no run has started yet."""


@dataclass(frozen=True)
class Driver:
    """The run's current driver process, or its most recent one.

    Attributes:
        state: NEVER (no driver has started), DRIVING (it is running), STOPPED (it exited with work left), ENDED (it
            exited with no work left) or LOST (its heartbeat stopped).
        fence: the sequence number of this driver among all drivers that have started on the run.
        heard_s: seconds since the last heartbeat. Clock skew between the driver's machine and this one affects it.
    """

    state: str
    host: str = ""
    pid: int = 0
    fence: int = 0
    began: float = 0.0
    heard_s: float | None = None
    submission: str = ""

    def __str__(self) -> str:
        if self.state == NEVER:
            return NEVER
        ago = f"{duration(self.heard_s or 0.0)} ago"
        where = f"{self.host} (process {self.pid}, start {self.fence})"
        if self.state == DRIVING:
            return f"running on {where}, last heartbeat {ago}"
        if self.state == LOST:
            return f"lost: the last heartbeat of {where} was {ago}; {GO_ON}"
        return f"{self.state} {ago}" + (f"; {GO_ON}" if self.state == STOPPED else "")


@dataclass(frozen=True)
class Tenant:
    """The status of all identities that one tenant owns in a run.

    Attributes:
        states, stages: the number of identities in each state, and of running identities in each stage.
        seconds: the device-seconds (GPU-seconds, or worker-seconds without GPUs) used, by category.
        oldest_wait_s: how long the oldest waiting identity has waited, or None if none is waiting.
    """

    owner: str
    states: Counter[str]
    stages: Counter[str]  # counts only running identities
    seconds: Counter[str]
    oldest_wait_s: float | None


@dataclass(frozen=True)
class Status:
    """A snapshot of a run's status.

    Attributes:
        left_s: the estimated remaining seconds at the current driver's rate, or None if there is no rate yet.
        attempts: the number of training attempts, summed over all identities and stages.
        planned: the cost per person estimated from FLOP counts, or None for a run without GPUs.
        not_consented: the identities whose adapters may not be used, each with the reason.
        stills: the SFT stills of up to `MAX_WITH_STILLS` identities that are running or were stopped after SFT.
        verified: the verified share of the `MAX_WITH_VERIFIED` identities that finished last; None if not measured.
        verdicts: whether the adapters of the same identities are ready.
    """

    location: str
    at: float
    driver: Driver
    tenants: list[Tenant]
    records: list[Record]
    left_s: float | None
    attempts: int
    failed: list[Record] = field(default_factory=list)
    planned: Plan | None = None
    not_consented: Mapping[str, str] = field(default_factory=dict)
    stills: Mapping[str, list[StillSet]] = field(default_factory=dict)
    verified: Mapping[str, VerifiedShare | None] = field(default_factory=dict)
    verdicts: Mapping[str, Verdict] = field(default_factory=dict)
    _cache: StatusCache | None = field(default=None, repr=False, compare=False)

    @cached_property  # a run may have thousands of tenants to sum over
    def states(self) -> Counter[str]:
        """The number of identities in each state."""
        return sum((tenant.states for tenant in self.tenants), Counter())

    @cached_property
    def stages(self) -> Counter[str]:
        """The number of running identities in each stage."""
        return sum((tenant.stages for tenant in self.tenants), Counter())

    @cached_property
    def seconds(self) -> Counter[str]:
        """The run's device-seconds by category, such as `sft` or `GenerateClips`."""
        return sum((tenant.seconds for tenant in self.tenants), Counter())

    @property
    def done(self) -> list[Record]:
        """The records of the identities that have a published adapter."""
        return [record for record in self.records if record.state == ledger.DONE]

    @property
    def sft_fallbacks(self) -> list[Record]:
        """The records of the identities whose last version is their SFT adapter, because HPO made it worse."""
        return [record for record in self.records if record.sft_fallback]

    @property
    def under_way(self) -> list[Record]:
        """The records of the identities that have started and not finished."""
        return [record for record in self.records if record.state == ledger.RUNNING]


def read(
    run: Run, now: float | None = None, not_consented: Mapping[str, str] | None = None, earlier: Status | None = None
) -> Status:
    """Read a run's status from storage.

    Args:
        now: the current time in Unix seconds. None reads the clock.
        not_consented: maps each identity whose adapters may not be used to the reason, as
            `refusals.denied_identities` does. With None, the status reports nothing about consent.
        earlier: the run's previous status, whose files are not read again. A verdict may then lag a minute behind.

    Raises:
        NoRun: no run has started at this location.
        StorageError: the run cannot be read.
    """
    now = time.time() if now is None else now
    cache = earlier._cache if earlier and earlier.location == run.location else None
    cache = cache or StatusCache(run, now)
    cache.expire(now)
    latest_lease = lease.newest(run)
    records = sorted(cache.records().values(), key=lambda record: (record.owner, record.arrived, record.identity_id))
    if latest_lease is None and not records and not run.has("run.json"):
        name = storage.public_name(run.location)
        raise NoRun(
            f"{name} holds no run: it has no run.json, ledger or lease",
            "give the --out of a run; a newly submitted run starts when the cluster has capacity; --watch waits for it",
        )
    driver = _driver(latest_lease, records, now)
    owners: dict[str, list[Record]] = {}
    for record in records:
        owners.setdefault(record.owner, []).append(record)
    verdicts = cache.verdicts(_finished_last(records))
    return Status(
        location=run.location,
        at=now,
        driver=driver,
        tenants=[_tenant(owner, owned, driver.state == DRIVING, now) for owner, owned in owners.items()],
        records=records,
        left_s=estimate_remaining_seconds(records, driver.began, now) if driver.state == DRIVING else None,
        attempts=int(sum(sum(record.attempts.values()) for record in records)),
        failed=[record for record in records if record.state == ledger.FAILED],
        planned=_planned(run),
        not_consented=not_consented or {},
        stills=_stills(run, records),
        verified={name: verdict.verified for name, verdict in verdicts.items()},
        verdicts=verdicts,
        _cache=cache,
    )


def _finished_last(records: list[Record]) -> dict[str, Record]:
    done = sorted((r for r in records if r.state == ledger.DONE), key=lambda record: -(record.ended or 0.0))
    return {record.identity_id: record for record in done[:MAX_WITH_VERIFIED]}


def _stills(run: Run, records: list[Record]) -> dict[str, list[StillSet]]:
    """Read the stills of the running and the stopped identities. Those that are in SFT come first."""
    relevant = [r for r in records if r.state == ledger.RUNNING or r.error_code == FaceNotLearned.code]
    relevant.sort(key=lambda record: (record.stage != "sft", record.state != ledger.RUNNING))
    found = {}
    for record in relevant[:MAX_WITH_STILLS]:
        with suppress(StorageError):  # the status does not depend on them
            if sets := stills.read(run, record.identity_id):
                found[record.identity_id] = sets
    return found


def _planned(run: Run) -> Plan | None:
    try:
        return of_run(run.recipe())
    except MagicIDError:  # for example, another version wrote the recipe; the status does not depend on it
        return None


def _tenant(owner: str, records: list[Record], driver_running: bool, now: float) -> Tenant:
    seconds: Counter[str] = Counter()
    for record in records:
        seconds.update(record.seconds)  # type: ignore[arg-type]  # Counter adds floats as well
    waits = [now - record.arrived for record in records if record.state == ledger.WAITING and record.arrived]
    return Tenant(
        owner,
        Counter(INTERRUPTED if r.state == ledger.RUNNING and not driver_running else r.state for r in records),
        Counter(record.stage for record in records if record.state == ledger.RUNNING),
        seconds,
        max(waits, default=None),
    )


def _driver(latest: dict[str, Any] | None, records: list[Record], now: float) -> Driver:
    if latest is None:
        return Driver(NEVER)
    if lease.alive(latest, now):
        state = DRIVING
    elif latest["beat"].get("state") != "released":
        state = LOST
    else:
        state = STOPPED if any(r.state in (ledger.WAITING, ledger.RUNNING) for r in records) else ENDED
    heartbeat_age_s = max(0.0, now - latest["beat"].get("at", latest["began"]))
    return Driver(
        state,
        latest["host"],
        latest["pid"],
        latest["fence"],
        latest["began"],
        heartbeat_age_s,
        latest.get("submission", ""),
    )


def duration(seconds: float) -> str:
    """Format seconds for display, such as 45 s, 12 min, 3 h 20 min or 2 d 4 h."""
    if seconds < 120:
        return f"{seconds:.0f} s"
    minutes = round(seconds / 60)
    if minutes < 120:
        return f"{minutes} min"
    hours, minutes = divmod(minutes, 60)
    return f"{hours} h {minutes} min" if hours < 48 else f"{hours // 24} d {hours % 24} h"


def to_json(status: Status) -> dict[str, Any]:
    """Convert a status to JSON values. Existing keys are stable, and new ones may be added. Times are Unix seconds.

    format            1
    run, at           the run's location, and the time at which it was read
    driver            {state, host, pid, start, began, heard_s, submission}; state: never started, running, stopped,
                      ended or lost
    states            identities by state: waiting, running, interrupted, done, failed, cancelled (all six)
    stages            running identities by stage (all stages)
    tenants           [{owner, states, stages, device_seconds, oldest_wait_s or null}]
    device_seconds    category -> seconds; device_seconds_total is their sum
    planned_person    category -> GPU-seconds per person, estimated for an H100 from FLOP counts; or null
    left_s            the estimated remaining seconds, or null
    attempts          the number of training attempts
    under_way         [{identity, owner, stage, done, total, began}]; done and total in steps or clips
    failed            [{identity, owner, stage, problem, action, attempts, failed_clips, ended}]
    stills            [{identity, step, likeness or null, error, stills: [{prompt, uri, likeness or null}]}]: SFT's
                      stills of up to 16 running or stopped identities; uri is relative to the run
    not_consented     [{identity, problem, action}]: identities whose adapters may not be used; omitted if empty
    sft_fallbacks     [{identity, version, reason}]: versions that are the SFT adapter despite HPO; omitted if empty
    verified          [{identity, share, verified, clips}]: the verified held-out clips of the 50 identities that
                      finished last; share is null and the counts are 0 if not measured; omitted if empty
    verdicts          [{identity, version, state, problems: [{code, problem, action}]}] of the same identities; state:
                      ready, flagged, not_measured or unfinished; any hints have the form of problems; omitted if empty.
                      People who have or need a review also get decision, which outranks state, and in_use. A verdict
                      on fast clips also gets quality
    """
    driver = status.driver
    not_consented = [
        {"identity": name, "problem": error.problem, "action": error.action}
        for name, error in refusals.errors(status.location, status.not_consented).items()
    ]
    fallbacks = [
        {"identity": r.identity_id, "version": r.adapter, "reason": r.sft_fallback} for r in status.sft_fallbacks
    ]
    shares = [
        {"identity": name, "share": found.share, "verified": found.verified, "clips": found.clips}
        if found
        else {"identity": name, "share": None, "verified": 0, "clips": 0}
        for name, found in status.verified.items()
    ]
    verdicts = [
        {"identity": name, "version": v.version, "state": v.state.code, "problems": [asdict(p) for p in v.problems]}
        | ({"hints": [asdict(hint) for hint in v.hints]} if v.hints else {})
        | ({"decision": v.decision, "in_use": v.standing.in_use} if v.standing and v.decision else {})
        | ({"quality": v.quality} if v.mode_label else {})
        for name, v in status.verdicts.items()
    ]
    return {
        "format": FORMAT,
        "run": storage.public_name(status.location),
        "at": status.at,
        "driver": {
            "state": driver.state,
            "host": driver.host,
            "pid": driver.pid,
            "start": driver.fence,
            "began": driver.began,
            "heard_s": driver.heard_s,
            "submission": driver.submission,
        },
        "states": {state: status.states[state] for state in STATES},
        "stages": {stage: status.stages[stage] for stage in ledger.STAGES},
        "tenants": [
            {
                "owner": tenant.owner,
                "states": {state: tenant.states[state] for state in STATES},
                "stages": {stage: tenant.stages[stage] for stage in ledger.STAGES},
                "device_seconds": dict(tenant.seconds),
                "oldest_wait_s": tenant.oldest_wait_s,
            }
            for tenant in status.tenants
        ],
        "device_seconds": dict(status.seconds),
        "device_seconds_total": float(sum(status.seconds.values())),
        "planned_person": status.planned.person_seconds(len(status.records)) if status.planned else None,
        "left_s": status.left_s,
        "attempts": status.attempts,
        "under_way": [
            {
                "identity": r.identity_id,
                "owner": r.owner,
                "stage": r.stage,
                "done": r.done,
                "total": r.total,
                "began": r.began,
            }
            for r in status.under_way
        ],
        "failed": [
            {
                "identity": r.identity_id,
                "owner": r.owner,
                "stage": r.stage,
                "problem": r.problem,
                "action": r.action,
                "attempts": dict(r.attempts),
                "failed_clips": r.failed_clips,
                "ended": r.ended,
            }
            for r in status.failed
        ],
        "stills": [
            {
                "identity": name,
                "step": still_set.step,
                "likeness": still_set.likeness,
                "error": still_set.error,
                "stills": [asdict(still) for still in still_set.stills],
            }
            for name, sets in status.stills.items()
            for still_set in sets
        ],
        **({"not_consented": not_consented} if not_consented else {}),
        **({"sft_fallbacks": fallbacks} if fallbacks else {}),
        **({"verified": shares} if shares else {}),
        **({"verdicts": verdicts} if verdicts else {}),
    }
