"""Tests of `magicid status`, `retry` and `cancel` through the command line.

The driver is the training job's main process. It records each person's state in the run's ledger and holds a lease
while it runs, so `Lease.take` imitates a running job. `retry` and `cancel` only leave commands for the driver.
"""

from __future__ import annotations

import json
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from magicid.cli import app
from magicid.operations import status, status_view
from magicid.runs import commands, ledger
from magicid.runs.directory import Run
from magicid.runs.lease import Lease
from magicid.runs.ledger import Ledger

cli = CliRunner()
WIDE = {"COLUMNS": "200", "TERMINAL_WIDTH": "200"}


@pytest.fixture
def run(tmp_path: Path) -> Run:
    run = Run(str(tmp_path / "run"))
    writer = Ledger(run, 1, every_s=0)
    writer.update("ada", owner="a", state=ledger.DONE, stage="publish", adapter="v", seconds={"sft": 4.0})
    writer.update("bo", owner="a", state=ledger.RUNNING, stage="sft", done=3, total=9, began=time.time())
    writer.update("cy", owner="b", state=ledger.FAILED, stage="check", problem="no face", action="other photos")
    writer.update("di", owner="b", state=ledger.CANCELLED)
    writer.close()
    return run


def output_of(*arguments: str) -> str:
    result = cli.invoke(app, list(arguments), env=WIDE)
    assert result.exit_code == 0, result.output
    return result.output


def pending_commands(run: Run) -> list[tuple[str, str]]:
    return [(command.action, command.identity_id) for command in commands.pending(run)]


def test_status_of_a_run_without_a_driver(run: Run) -> None:
    text = output_of("status", run.location)
    assert "never started" in text
    assert "3 of 4 identities" in text
    assert "interrupted" in text
    assert "no face" in text
    failed = output_of("status", run.location, "--failed")
    assert "other photos" in failed
    assert "ada" not in failed


def test_status_of_a_run_with_a_running_driver(run: Run) -> None:
    lease = Lease.take(run, 3600)
    data = json.loads(output_of("status", run.location, "--json"))
    assert data["driver"]["state"] == "running"
    assert data["states"]["running"] == 1
    lease.release()
    assert json.loads(output_of("status", run.location, "--json"))["driver"]["state"] == "stopped"


def test_watch_ends_with_the_run(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    lease = Lease.take(run, 3600)
    pauses = []

    def release_in_the_third_pause(seconds: float) -> None:
        pauses.append(seconds)
        if len(pauses) == 3:
            lease.release()

    monkeypatch.setattr(status_view, "time", SimpleNamespace(sleep=release_in_the_third_pause))
    assert "stopped" in output_of("status", run.location, "--watch")
    assert len(pauses) == 3


def test_watch_waits_for_a_run_that_was_just_submitted(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    ended = replace(status.read(run), driver=status.Driver(status.ENDED))
    calls = []

    def read(*_: object, **__: object) -> status.Status:
        calls.append(1)
        if len(calls) < 3:
            raise status.NoRun("it holds no run", "wait")
        return ended

    monkeypatch.setattr(status, "read", read)
    monkeypatch.setattr("magicid.operations.status_view.EVERY_S", 0)
    output = output_of("status", run.location, "--watch")
    assert output.count("it holds no run; waiting for it to start") == 1
    assert "ended" in output


def test_a_missing_run_is_a_one_line_error(tmp_path: Path) -> None:
    for command in (["status"], ["status", "--json"], ["retry", "--all"], ["cancel", "ada"]):
        result = cli.invoke(app, [command[0], str(tmp_path), *command[1:]])
        assert result.exit_code == 2
        assert "holds no run" in result.stderr
        assert len(result.stderr.splitlines()) == 1


def test_cancel_and_retry_report_when_they_take_effect(run: Run) -> None:
    assert "when the job is submitted again; no driver is running" in output_of("cancel", run.location, "bo")
    lease = Lease.take(run, 3600)
    assert "cy: will be retried within half a minute" in output_of("retry", run.location, "cy")
    lease.release()
    assert pending_commands(run) == [("cancel", "bo"), ("retry", "cy")]


def test_retry_selects_failed_or_all_identities(run: Run) -> None:
    output_of("retry", run.location, "--failed")
    assert pending_commands(run) == [("retry", "cy")]
    output_of("retry", run.location, "--all")
    assert pending_commands(run) == [("retry", "cy"), ("retry", "cy"), ("retry", "di")]
    for arguments in ([], ["cy", "--all"], ["--failed", "--all"]):
        result = cli.invoke(app, ["retry", run.location, *arguments])
        assert result.exit_code == 2
        assert "give ids, or --failed, or --all" in result.stderr


def test_unknown_ids_are_named(run: Run) -> None:
    result = cli.invoke(app, ["cancel", run.location, "bo", "eve"])
    assert result.exit_code == 2
    assert "has no identity eve" in result.stderr
    assert pending_commands(run) == []
