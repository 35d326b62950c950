"""Estimates how long a run still needs, from its ledger."""

from __future__ import annotations

from magicid.runs import ledger
from magicid.runs.ledger import Record

_RATE_FROM_S = 60.0  # no remaining time is estimated earlier, because start-up would distort the rate


def estimate_remaining_seconds(records: list[Record], began: float, now: float) -> float | None:
    """Estimate the run's remaining seconds from the rate of progress since the driver started at `began`.

    An unfinished identity counts by the fraction of its work that is done. Returns None if no work is left, or if it is
    too early to measure a rate.
    """
    elapsed = now - began
    open_records = [record for record in records if record.state in (ledger.WAITING, ledger.RUNNING)]
    completed = sum(1.0 for record in records if record.ended is not None and record.ended >= began)
    completed += sum(
        _fraction_done(record) for record in open_records if record.began is not None and record.began >= began
    )
    if not open_records or elapsed < _RATE_FROM_S or completed == 0:
        return None
    return (len(open_records) - sum(_fraction_done(record) for record in open_records)) * elapsed / completed


def _fraction_done(record: Record) -> float:
    """Return an identity's progress from 0 to 1, giving all stages equal weight.

    progress = (finished stages + finished fraction of the current stage) / number of stages
    """
    if record.stage not in ledger.STAGES:
        return 0.0
    part = record.done / record.total if record.total else 0.0
    return (ledger.STAGES.index(record.stage) + min(1.0, part)) / len(ledger.STAGES)
