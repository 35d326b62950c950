"""Writes the HTML report and prints the summary at the end of a job."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from magicid import adapters, storage
from magicid.adapters import _standing, revisions
from magicid.errors import MagicIDError, cause
from magicid.evaluation import retention, table, verified
from magicid.evaluation.verdict import Assessor
from magicid.operations.status_view import render_verdicts
from magicid.runs import ledger
from magicid.runs.directory import Run
from magicid.runs.lock import hold_rewrite_lock
from magicid.schema import MetricRow, Rejected
from magicid.storage._quoting import as_argument
from magicid.utils._threads import in_parallel

if TYPE_CHECKING:
    from ray_jobs.monitoring.accounts import Accounts


def is_published(run: Run, identity_id: str, version: str | None) -> bool:
    """Return whether this version of the identity's adapter exists in the run directory."""
    names = (adapters.MANIFEST_NAME, adapters.WEIGHTS_NAME)
    return version is not None and all(run.has(f"adapters/{identity_id}/{version}/{name}") for name in names)


def write_report(accounts: Accounts, *, with_page: bool = True) -> str:
    """Write `rejected.parquet` and the self-contained HTML report, and return the report's location.

    A failure is logged instead of raised, because the adapters are already published. In that case a placeholder text
    is returned instead of the location.

    Args:
        with_page: whether to build the HTML report, which reads the whole run. The endpoint's job ends after every
            enrolment, so it builds none.
    """
    from magicid.evaluation.report import build_report

    try:
        with hold_rewrite_lock(accounts.run):
            accounts.run.write("rejected.parquet", _rejected(accounts), Rejected)
        if not with_page:
            return "none; `magicid report` builds one"
        location = accounts.run.path("report.html")
        storage.write_bytes(location, build_report(accounts.run, accounts.recipe.fleet.report_identities).encode())
    except Exception as error:
        problem = error if isinstance(error, MagicIDError) else MagicIDError(cause(error), "run again to retry")
        accounts.reject("stage", "report", problem)
        return "none; see above"
    return location


def _rejected(accounts: Accounts) -> list[Rejected]:
    """Return the inputs that this job skipped or flagged, plus those from the run's earlier jobs that still apply."""
    earlier = accounts.run.read("rejected.parquet", Rejected) if accounts.run.has("rejected.parquet") else []
    done = {name for name, record in accounts.ledger.records.items() if record.state == ledger.DONE}
    redone = accounts.begun & done
    kept = [
        row
        for row in earlier
        if (row.kind in ("photo", "adapter") and row.name not in redone)
        or (row.kind == "identity" and row.name not in done)
    ]
    return list(dict.fromkeys([*kept, *accounts.rejected]))


def _retention_cells(run: Run, record: ledger.Record, measured: Sequence[MetricRow]) -> list[str]:
    """Return the shares of the base model's motion and prompt following that a person's adapter keeps."""
    rewards = revisions.retention_of(run, record.identity_id, record.adapter or "")
    return retention.cells(rewards, [row for row in measured if row.identity_id == record.identity_id])


def summarise(accounts: Accounts, manifest: str, report: str) -> int:
    """Print the tables of results and the locations of the adapters and the report. Return the number of adapters.

    Raises:
        MagicIDError: no identity of the manifest could be used.
    """
    console = accounts.display.console
    records = sorted(accounts.ledger.records.values(), key=lambda r: r.identity_id)
    done = [record for record in records if record.state == ledger.DONE]
    if not done and all(record.stage in ("", "check") for record in records):
        raise MagicIDError(f"no identity of {manifest} can be used", "correct the problems listed above")
    shown = done[: accounts.recipe.fleet.report_identities]
    held_out = {r.identity_id: verified.read_held_out(accounts.run, r.identity_id, r.adapter or "") for r in shown}
    measured = [row for rows in held_out.values() for row in rows]
    if measured:
        console.print(table.render(measured, console.width))
    shares = {
        record.identity_id: cells for record in shown if (cells := _retention_cells(accounts.run, record, measured))
    }
    if shares:
        console.print("", table.render_retention(shares))
    if shown:
        assessor = Assessor(accounts.run, accounts.ledger.records)
        console.print("", render_verdicts(assessor.assess(record.identity_id) for record in shown))
        if base_motion := assessor.base_motion:
            console.print(base_motion.line(), style="yellow" if base_motion.is_clear_loss else "", highlight=False)
        console.print()
    for record in shown:
        if not is_published(accounts.run, record.identity_id, record.adapter):
            continue
        location = accounts.run.path("adapters", record.identity_id, str(record.adapter))
        console.print(f"adapter  {storage.public_name(location)}", soft_wrap=True, highlight=False)
    if len(done) > len(shown):
        more = f"and {len(done) - len(shown)} more: magicid adapters list {as_argument(accounts.run.location)}"
        console.print(f"         {more}", soft_wrap=True, highlight=False)
    console.print(f"report   {storage.public_name(report)}", soft_wrap=True, highlight=False)
    for line in _list_versions_in_use(accounts, shown, done):
        console.print(line, soft_wrap=True, highlight=False, markup=False)
    return len(done)


def _list_versions_in_use(
    accounts: Accounts, shown: Sequence[ledger.Record], done: Sequence[ledger.Record]
) -> list[str]:
    """Say which version each retrained person uses now, and who of the shown or trained people needs attention."""
    run = accounts.run.location
    trained = [record for record in done if record.identity_id in accounts.begun]
    names = sorted({record.identity_id for record in (*shown, *trained)})
    standings = dict(zip(names, in_parallel(lambda name: _standing.read(run, name), names)))
    retrained = [record.identity_id for record in trained if record.revision > 1]
    lines = [f"{name}: {standings[name].describe()}" for name in retrained]
    return lines + _standing.list_open_steps(run, standings.values())
