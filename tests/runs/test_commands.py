"""Tests of the cancel and retry commands that are stored as files for the driver.

The driver is the training job's main process. The ledger records the state of each person (identity) that it trains.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from magicid import storage
from magicid.errors import IdentityError, StorageError
from magicid.runs import commands, ledger
from magicid.runs.directory import Run
from magicid.runs.ledger import Ledger


@pytest.fixture
def run(tmp_path: Path) -> Run:
    run = Run(str(tmp_path / "run"))
    writer = Ledger(run, 1, every_s=0)
    for state in ledger.STATES:
        writer.update(f"is-{state}", owner="t", state=state)
    writer.close()
    return run


def pending_commands(run: Run) -> list[tuple[str, str]]:
    return [(command.action, command.identity_id) for command in commands.pending(run)]


def test_commands_are_pending_in_order(run: Run) -> None:
    sent = commands.send(run, commands.CANCEL, ["is-running", "is-waiting", "is-running"])
    assert [record.state for record in sent] == ["running", "waiting"]
    commands.send(run, commands.RETRY, ["is-failed"])
    assert pending_commands(run) == [("cancel", "is-running"), ("cancel", "is-waiting"), ("retry", "is-failed")]
    storage.remove(next(commands.pending(run)).location)
    assert pending_commands(run) == [("cancel", "is-waiting"), ("retry", "is-failed")]


def test_unknown_ids_are_reported_and_nothing_is_sent(run: Run) -> None:
    with pytest.raises(IdentityError, match="has no identity eve, mallory — check the ids with `magicid status`"):
        commands.send(run, commands.CANCEL, ["is-running", "eve", "mallory"])
    assert pending_commands(run) == []


@pytest.mark.parametrize(
    ("action", "name", "message"),
    [
        (commands.CANCEL, "is-done", r"is-done \(done\) — a finished adapter is removed with `magicid adapters"),
        (commands.CANCEL, "is-failed", r"is-failed \(failed\) — only waiting or running identities can be cancelled"),
        (commands.RETRY, "is-running", r"is-running \(running\) — only failed or cancelled identities can be retried"),
    ],
)
def test_a_command_for_an_identity_in_the_wrong_state_is_rejected(
    run: Run, action: str, name: str, message: str
) -> None:
    with pytest.raises(IdentityError, match=message):
        commands.send(run, action, [name])
    assert pending_commands(run) == []


def test_an_unreadable_command_stays_pending(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    commands.send(run, commands.CANCEL, ["IS-RUNNING"])

    def unavailable(location: str) -> bytes:
        raise StorageError(f"cannot read {location}: 503", "wait")

    with monkeypatch.context() as patched:
        patched.setattr(storage, "read_bytes", unavailable)
        assert pending_commands(run) == []
    assert pending_commands(run) == [("cancel", "is-running")]


def test_an_invalid_command_file_is_removed(run: Run) -> None:
    for name, content in (("1.json", b"{"), ("2.json", b"[]"), ("3.json", b'{"action": "dance", "identity_id": "x"}')):
        storage.write_bytes(run.path("commands", name), content)
    commands.send(run, commands.RETRY, ["is-cancelled"])
    assert pending_commands(run) == [("retry", "is-cancelled")]
    assert len(storage.list_files(run.path("commands"))) == 1
