"""Keeps what one reading of a run's status can pass to the next, so that watching a bucket takes few requests."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor

from magicid import adapters
from magicid.adapters._decisions import read_policy
from magicid.evaluation.verdict import Assessor, Verdict
from magicid.people.privacy import permission
from magicid.runs import ledger
from magicid.runs.directory import Run
from magicid.runs.ledger import Record

PERIOD_S = 60.0  # how often a watched status looks for changes that the ledger's new files do not show


class StatusCache:
    """The ledger's files and the verdicts of one run. A verdict takes about 30 requests, so it is rarely read again.

    Args:
        now: The time of the first reading, in Unix seconds.
    """

    def __init__(self, run: Run, now: float) -> None:
        self._run = run
        self._period = now // PERIOD_S
        self._ledger_files: dict[str, list[Record]] = {}
        self._verdicts: dict[str, tuple[Record, Verdict]] = {}
        self._sources: dict[str, object] = {}
        self._refusals: permission.Refusals | None = None

    def expire(self, now: float) -> None:
        """Once per period, forget the ledger's files and the verdicts that may have changed. Raises StorageError."""
        if now // PERIOD_S == self._period:
            return
        self._ledger_files.clear()  # A deletion rewrites them under their old names.
        sources = self._read_sources(self._verdicts) if self._verdicts else {}
        self._verdicts = {
            name: (record, verdict)
            for name, (record, verdict) in self._verdicts.items()
            if sources[name] == self._sources.get(name) and all(each.code != "unreadable" for each in verdict.problems)
        }
        self._sources = sources
        self._period = now // PERIOD_S

    def records(self) -> dict[str, Record]:
        """Return the result of `ledger.read`."""
        return ledger.read(self._run, self._ledger_files)

    def verdicts(self, records: Mapping[str, Record]) -> dict[str, Verdict]:
        """Return the verdicts on these people, given their current records."""
        self._verdicts = {name: entry for name, entry in self._verdicts.items() if entry[0] == records.get(name)}
        if missing := [name for name in records if name not in self._verdicts]:
            with ThreadPoolExecutor() as pool:
                for name, verdict in zip(missing, pool.map(Assessor(self._run, records).assess, missing)):
                    self._verdicts[name] = (records[name], verdict)
        return {name: self._verdicts[name][1] for name in records}

    def _read_sources(self, names: Collection[str]) -> dict[str, object]:
        """Return a value for each person that changes with their versions, aliases, reviews, consent or blocks."""
        run = self._run.location
        policy = read_policy(run)
        files = adapters.list_adapter_files(run)
        refusals = self._refusals = permission.read(run, self._refusals)
        return {
            name: (policy, files.get(name), refusals.denial_reason(name), refusals.latest_event(name)) for name in names
        }
