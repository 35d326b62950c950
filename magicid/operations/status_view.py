"""Renders a run's status in a terminal, either once as compact tables or as a live view that keeps updating.

A run trains one LoRA adapter per identity (person). Stills are sample images from its supervised fine-tuning (SFT), and
a verdict says whether a finished adapter is ready for use, judged by its evaluation clips.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

from fsspec.implementations.local import LocalFileSystem
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from magicid.adapters import refusals
from magicid.evaluation.verdict import Verdict
from magicid.operations.planning.plan import Plan
from magicid.operations.status import DRIVING, ENDED, INTERRUPTED, STATES, STOPPED, NoRun, Status, Tenant, duration
from magicid.runs import ledger, stills
from magicid.runs.ledger import Record
from magicid.storage import open_fs, public_name
from magicid.storage._quoting import as_argument
from magicid.utils._terminal_text import build_table
from magicid.utils.terminal import by_reason, escape_controls

EVERY_S = 2.0
_BUCKET_EVERY_S = 15.0  # Each request to a bucket is billed.
SHOWN_UNDER_WAY = 16
SHOWN_FAILED = 8
SHOWN_TENANTS = 20
SHOWN_REASONS = 10
SHOWN_VERIFIED = 10
FAILED_EACH_PAGE = 100
DASH = "-"
_COLOURS = {ledger.DONE: "green", ledger.FAILED: "red", INTERRUPTED: "yellow", ledger.RUNNING: "cyan"}


def render(status: Status) -> RenderableType:
    """Render the complete status. Names and reasons are untrusted text, so they are escaped."""
    parts: list[RenderableType] = [_header(status), _tenants(status)]
    if status.under_way:
        parts += [Text(), _running(status)]
    if status.stills:
        parts += [Text(), _stills(status)]
    if status.verdicts:
        parts += [Text(), _verdicts(status)]
    if status.seconds:
        parts += [Text(), _cost(status)]
    if status.planned:
        parts += [Text(), _planned(status.planned, status.done, len(status.records))]
    if status.failed:
        parts += [Text(), render_failed(status, SHOWN_FAILED)]
    if status.sft_fallbacks:
        parts += [Text(), _sft_fallbacks(status.sft_fallbacks)]
    if status.not_consented:
        errors = refusals.errors(status.location, status.not_consented).values()
        rows: list[list[str | Text]] = [
            [Text(error.problem, style="red"), error.action] for error in list(errors)[:SHOWN_FAILED]
        ]
        command = f"magicid identities {as_argument(status.location)}"
        more = f"and {len(errors) - len(rows)} more: {command}" if len(errors) > len(rows) else ""
        parts += [Text(), build_table(["adapters without consent", "what to do"], rows), Text(more)]
    return Group(*parts)


def _header(status: Status) -> Text:
    ended = sum(status.states[state] for state in (ledger.DONE, ledger.FAILED, ledger.CANCELLED))
    left = DASH if status.left_s is None else f"about {duration(status.left_s)}"
    colour = {DRIVING: "cyan", ENDED: "green"}.get(status.driver.state, "yellow")
    return Text.assemble(
        ("driver    ", "bold"),
        (escape_controls(str(status.driver)), colour),
        ("\nfinished  ", "bold"),
        f"{ended} of {len(status.records)} identities",
        ("   time left ", "bold"),
        left,
        "\n",
    )


def _tenants(status: Status) -> Table:
    states = [state for state in STATES if status.states[state]]  # eight columns would leave no room for names
    tenants = sorted(status.tenants, key=lambda tenant: -sum(tenant.states.values()))[:SHOWN_TENANTS]
    tenants.sort(key=lambda tenant: tenant.owner)
    if len(status.tenants) > 1:
        waits = [tenant.oldest_wait_s for tenant in status.tenants if tenant.oldest_wait_s is not None]
        more = f" ({len(status.tenants)} tenants)" if len(status.tenants) > len(tenants) else ""
        total = Tenant(f"all{more}", status.states, status.stages, status.seconds, max(waits, default=None))
        tenants.append(total)
    rows: list[list[str | Text]] = [
        [
            tenant.owner,
            *(_count(tenant.states[state], state) for state in states),
            DASH if tenant.oldest_wait_s is None else " ".join(duration(tenant.oldest_wait_s).split()[:2]),
            f"{sum(tenant.seconds.values()):.0f}",
        ]
        for tenant in tenants
    ]
    headers = ["tenant", *states, "wait", "device-s"]
    return build_table(headers, rows, headers[1:])


def _count(number: int, state: str) -> Text:
    return Text(str(number), style=_COLOURS.get(state, "") if number else "dim")


def _running(status: Status) -> RenderableType:
    by_stage = ", ".join(f"{status.stages[stage]} in {stage}" for stage in ledger.STAGES if status.stages[stage])
    title = "running" if status.driver.state == DRIVING else "interrupted"
    if len(status.under_way) > SHOWN_UNDER_WAY:
        return Text(f"{title}  {by_stage}")
    rows = [
        [r.identity_id, r.owner, r.stage or DASH, _progress(r), duration(status.at - r.began) if r.began else DASH]
        for r in status.under_way
    ]
    return build_table([title, "tenant", "stage", "progress", "elapsed"], rows, ["progress", "elapsed"])


def _progress(record: Record) -> str:
    return f"{record.done:.0f} of {record.total:.0f}" if record.total > 1 else DASH


def _sft_fallbacks(records: Sequence[Record]) -> RenderableType:
    rows = [[r.identity_id, r.adapter or DASH, r.sft_fallback] for r in records[:SHOWN_FAILED]]
    table = build_table(["SFT adapter published", "version", "reason"], rows)
    if len(rows) == len(records):
        return table
    return Group(table, Text(f"and {len(records) - len(rows)} more: use --json for all", style="dim"))


def _stills(status: Status) -> RenderableType:
    """Return a table of the face similarity of SFT's stills, and where to look at them."""
    rows = [[name, stills.describe(sets)] for name, sets in status.stills.items()]
    run = public_name(status.location)
    where = f"images: {run}/{stills.folder_uri('ID')}, or `magicid report {as_argument(status.location)}`"
    return Group(build_table(["stills", "face similarity during SFT"], rows), Text(where, style="dim"))


def render_verdicts(verdicts: Iterable[Verdict], limit: int | None = None) -> Table:
    """Render the `limit` worst verdicts. The report also says what to do about each problem."""
    rows: list[list[str | Text]] = [
        [
            verdict.identity_id,
            Text(verdict.outcome + verdict.mode_label, style="green" if verdict.is_ready else "yellow"),
            f"{verdict.verified.share:.0%} ({verdict.verified.counts})" if verdict.verified else DASH,
            "; ".join(_reasons(verdict)),
        ]
        for verdict in sorted(verdicts, key=lambda verdict: verdict.rank)[:limit]
    ]
    return build_table(["identity", "verdict", "verified", "reason"], rows)


def _reasons(verdict: Verdict) -> list[str]:
    in_use = [verdict.standing.describe()] if verdict.standing and verdict.decision else []
    return [*in_use, *(each.problem for each in verdict.problems), *(f"hint: {hint.problem}" for hint in verdict.hints)]


def _verdicts(status: Status) -> RenderableType:
    """Return a table of the worst verdicts, and where to find the others."""
    table = render_verdicts(status.verdicts.values(), SHOWN_VERIFIED)
    if len(status.done) <= SHOWN_VERIFIED:
        return table
    command = f"magicid report {as_argument(status.location)}"
    return Group(table, Text(f"the worst of the last {len(status.verdicts)} finished; for all: {command}", style="dim"))


def _activity(category: str) -> str:
    """Spell out a category of the ledger, so that `GenerateClips` becomes "generate clips"."""
    return re.sub(r"\B(?=[A-Z])", " ", category).lower()


def _cost(status: Status) -> Table:
    """Return a table of device-seconds by category, with the most expensive first."""
    total = sum(status.seconds.values()) or 1.0
    rows = [
        [_activity(name), f"{seconds:.0f}", f"{seconds / total:.0%}"] for name, seconds in status.seconds.most_common()
    ]
    return build_table(["spent on", "device-seconds", "share"], rows, ["device-seconds", "share"])


def render_failures(status: Status, page: int = 1) -> RenderableType:
    """Render the number of failures for each reason, followed by one page of failed identities."""
    pages = max(1, math.ceil(len(status.failed) / FAILED_EACH_PAGE))
    page = min(page, pages)
    counts = by_reason(((r.identity_id, r.problem or DASH) for r in status.failed), SHOWN_REASONS)
    first = (page - 1) * FAILED_EACH_PAGE
    shown = replace(status, failed=status.failed[first : first + FAILED_EACH_PAGE])
    parts: list[RenderableType] = [build_table(["failed", "reason"], counts, ["failed"]), Text(), render_failed(shown)]
    if pages > 1:
        parts.append(Text(f"page {page} of {pages}: use --page for another page, or --json for all", style="dim"))
    return Group(*parts)


def _planned(plan: Plan, done: Sequence[Record], people: int) -> Table:
    """Return a table that compares the estimated GPU-hours per person with the measured mean, for each stage."""
    rows = []
    for name, seconds in plan.person_seconds(people).items():
        used = sum(record.seconds.get(name, 0.0) for record in done) / len(done) if done else None
        rows.append([_activity(name), f"{seconds / 3600:.2f}", DASH if used is None else f"{used / 3600:.2f}"])
    headers = ["GPU-hours per person", f"estimate for {plan.card.title}", f"mean of {len(done)} finished"]
    return build_table(headers, rows, headers[1:])


def render_failed(status: Status, most: int | None = None) -> RenderableType:
    """Render up to `most` failed identities, each with its stage, attempts, reason and next action."""
    shown = status.failed[:most]
    rows: list[list[str | Text]] = [
        [
            Text(r.identity_id, style="red"),
            r.owner,
            r.stage or DASH,
            f"{r.attempts.get(r.stage, 0):.0f}" if r.attempts.get(r.stage) else DASH,
            r.problem or DASH,
            r.action or DASH,
        ]
        for r in shown
    ]
    table = build_table(["failed", "tenant", "stage", "attempts", "reason", "what to do"], rows, ["attempts"])
    if len(shown) == len(status.failed):
        return table
    command = f"magicid status {as_argument(status.location)} --failed"
    return Group(table, Text(f"and {len(status.failed) - len(shown)} more: {command}", style="dim"))


def refresh_seconds(run: str) -> float:
    """Return the pause between two readings of the watched run at this path or URL."""
    return EVERY_S if isinstance(open_fs(run)[0], LocalFileSystem) else _BUCKET_EVERY_S


def _wait_for_run(read: Callable[[], Status], console: Console, every_s: float) -> Status:
    """Wait until the run exists and return its status. A submitted job starts only when the cluster has capacity."""
    announced = False
    while True:
        try:
            return read()
        except NoRun as error:
            if not announced:
                console.print(Text(f"{error.problem}; waiting for it to start (Ctrl-C to exit)"), soft_wrap=True)
            announced = True
        time.sleep(every_s)


def watch(
    read: Callable[[], Status], draw: Callable[[Status], RenderableType], console: Console, every_s: float = EVERY_S
) -> Status:
    """Redraw the status every `every_s` seconds until the driver exits, and return the last status.

    Watching continues while the run has not started or its driver is lost.

    Raises:
        StorageError: the run cannot be read.
    """
    status = _wait_for_run(read, console, every_s)
    with Live(draw(status), console=console, auto_refresh=False) as live:
        while status.driver.state not in (ENDED, STOPPED):
            time.sleep(every_s)
            status = read()
            live.update(draw(status), refresh=True)
    return status
