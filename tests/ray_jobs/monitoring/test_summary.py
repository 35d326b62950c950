"""Tests the summary that a training job prints at its end. `summarise` returns the number of adapters."""

from __future__ import annotations

import io
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from rich.console import Console

from magicid import recipe
from magicid.runs import ledger
from magicid.runs.directory import Run
from ray_jobs.monitoring import summary
from ray_jobs.monitoring.summary import summarise


def test_results_are_printed_with_absolute_locations(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A submitted job's working directory differs from that of the user who reads its log."""
    monkeypatch.chdir(tmp_path)
    run = Run(str(tmp_path / "run"))
    console = Console(file=io.StringIO(), width=80)
    book = ledger.Ledger(run, 1, every_s=0)
    for name in ("ada", "bo"):
        book.update(name, owner="a", state=ledger.DONE, adapter="v1")
    settings = recipe.load("face-world", {"fleet.report_identities": 1})
    accounts: Any = SimpleNamespace(
        run=run, begun=set(), ledger=book, recipe=settings, display=SimpleNamespace(console=console)
    )
    monkeypatch.setattr(summary, "is_published", lambda *_: True)
    assert summarise(accounts, "people.jsonl", run.path("report.html")) == 2
    verdicts, locations = console.file.getvalue().split("\n\n")
    assert "the run has no adapter of this training" in " ".join(verdicts.split())
    assert locations.splitlines() == [
        f"adapter  {run.location}/adapters/ada/v1",
        f"         and 1 more: magicid adapters list {run.location}",
        f"report   {run.location}/report.html",
    ]
