"""Tests `magicid identities withdraw`, `grant` and `history`, which change and list a person's consent."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from magicid import storage
from magicid.cli import app
from magicid.people.manifests import ManifestRow
from magicid.people.privacy import permission
from magicid.recipe import Identities
from magicid.runs import tombstones
from magicid.runs.directory import Run, identity_uri
from magicid.schema import Identity


def identities(*arguments: object):
    return CliRunner().invoke(app, ["identities", *map(str, arguments)], env={"COLUMNS": "200"})


@pytest.fixture
def runs(tmp_path: Path) -> list[str]:
    """Return two run directories, in each of which ada and bo have consented with the reference "form-1"."""
    locations = [str(tmp_path / name) for name in ("one", "two")]
    for run in locations:
        storage.write_json(f"{run}/run.json", {})
        permission.note(run, [ManifestRow(name, [], consent="form-1") for name in ("ada", "bo")], Identities())
    return locations


def test_withdraw_and_grant_change_runs_and_history_lists_the_events(tmp_path: Path, runs: list[str]) -> None:
    assert identities("withdraw", "ADA", "--run", tmp_path, "--reference", "[b]letter.pdf").exit_code == 0
    assert [list(permission.read(run).withdrawn) for run in runs] == [["ada"], ["ada"]]
    assert identities("grant", "ada", "--run", runs[0], "--reference", "form-2").exit_code == 0
    assert [list(permission.read(run).withdrawn) for run in runs] == [[], ["ada"]]
    events = [json.loads(line) for line in identities("history", "--run", runs[0], "--json").output.splitlines()]
    assert [(e["identity_id"], e["sequence"], e["status"], e["source"], e["reference"]) for e in events] == [
        ("ada", 0, "granted", "manifest", "form-1"),
        ("ADA", 1, "withdrawn", "command", "[b]letter.pdf"),
        ("ada", 2, "granted", "command", "form-2"),
        ("bo", 0, "granted", "manifest", "form-1"),
    ]
    table = identities("history", "ada", "--run", runs[1]).output
    assert "[b]letter.pdf" in table
    assert table.endswith("ada has not consented: consent was withdrawn by command\n")


def test_a_misspelt_id_is_reported_every_time(runs: list[str]) -> None:
    for _ in range(2):
        result = identities("withdraw", "aad", "--run", runs[0])
        assert result.exit_code == 1
        assert "aad is not in any of these runs yet" in result.stderr
    assert list(permission.read(runs[0]).withdrawn) == ["aad"]


def test_bad_input_does_not_keep_other_withdrawals_from_being_recorded(tmp_path: Path, runs: list[str]) -> None:
    result = identities("withdraw", "../x", "bo", "--run", tmp_path / "missing", "--run", runs[0])
    assert result.exit_code == 1
    assert "is not a run directory" in result.output
    assert "'../x' is not an identity's id" in result.output
    assert list(permission.read(runs[0]).withdrawn) == ["bo"]
    assert not (tmp_path / "missing").exists()


def test_a_grant_needs_a_reference_and_a_person_who_was_not_deleted(runs: list[str]) -> None:
    # This marks bo as deleted.
    tombstones.update(runs[0], "bo")
    for name, reference, problem in (("ada", " ", "has no reference"), ("bo", "form-2", "bo was deleted")):
        result = identities("grant", name, "--run", runs[0], "--reference", reference)
        assert result.exit_code == 1
        assert problem in result.output


def test_history_counts_the_events_of_every_run_and_prints_json_for_all(tmp_path: Path, runs: list[str]) -> None:
    identities("block", "ada", "--run", runs[1])
    assert f"{runs[0]}: 0 consent events\n" in identities("history", "cy", "--run", runs[0]).output
    table = identities("history", "ada", "--run", tmp_path).output
    assert f"{runs[0]}: 1 consent event\n" in table
    assert f"{runs[1]}: 2 consent events\n" in table
    lines = identities("history", "ada", "--run", tmp_path, "--json").stdout.splitlines()
    assert [json.loads(line)["run"] for line in lines] == [runs[0], runs[1], runs[1]]


@pytest.mark.parametrize(
    ("commands", "text"),
    [
        (["withdraw ada"], "consent of ada is withdrawn\n"),
        (["withdraw gone"], "gone was already deleted\n"),
        (["block ada"], "ada is blocked\n"),
        (["block ada", "block ada"], "ada was already blocked\n"),
        (["block ada", "unblock ada"], "ada is no longer blocked\n"),
        (["unblock ada"], "ada was not blocked\n"),
        (["grant ada"], "consent of ada is granted\n"),
        (["grant cy"], "consent of cy is granted, but the run has no other record of this id\n"),
    ],
)
def test_each_command_says_what_it_has_changed(runs: list[str], commands: list[str], text: str) -> None:
    tombstones.update(runs[0], "gone")
    for command in commands:
        result = identities(*command.split(), "--run", runs[0], "--reference", "form-2")
    assert (result.exit_code, result.stderr) == (0, "")
    assert result.stdout.startswith(f"{runs[0]}: {text}")


@pytest.mark.parametrize("command", ["withdraw", "block", "unblock", "grant"])
def test_a_damaged_run_is_reported_on_stderr_and_does_not_stop_the_next(runs: list[str], command: str) -> None:
    storage.write_bytes(f"{runs[0]}/consent/first-grants/1.jsonl", b"{")
    result = identities(command, "ada", "--run", runs[0], "--run", runs[1], "--reference", "form-2")
    assert result.exit_code == 1
    assert "1.jsonl is damaged" in result.stderr
    assert all(f"{run}: " in result.stdout for run in runs)


def test_a_block_names_the_people_with_the_same_photos(runs: list[str]) -> None:
    for name in ("ada", "bo"):
        Run(runs[0]).write(identity_uri(name), [Identity(name, "team", [], originals=["photo"])], Identity)
    assert "need their own block: bo\n" in identities("block", "ada", "--run", runs[0]).output
