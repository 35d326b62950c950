"""The public interface equals its snapshot, and the comparison tells additions from incompatible changes.

`entries` describes the interface as a set of text lines, and the snapshot is the committed set. An addition only adds
lines, so a change is compatible if the old lines are a subset of the new ones.
"""

from typing import Literal

import pytest
import typer
from pydantic import Field, create_model

from tests.interface import entries, snapshot


@pytest.fixture(scope="module")
def current():
    return entries.current()


def test_nothing_public_is_gone_or_changed(current):
    if message := snapshot.removals(current):
        pytest.fail(message)


def test_the_snapshot_has_everything_public(current):
    assert sorted(current - snapshot.read()) == [], "run `make interface`"


def test_renewing_keeps_and_reports_a_removed_line(tmp_path):
    file = tmp_path / "snapshot.txt"
    file.write_text("kept\nremoved\n")
    assert "\nremoved\n" in snapshot.renew({"kept", "added"}, file)
    assert snapshot.read(file) == {"added", "kept", "removed"}


def as_function(function):
    return set(entries.python_entries("f", function))


def as_command(function):
    app = typer.Typer()
    app.command()(function)
    return set(entries.command_entries("f", typer.main.get_command(app)))


@pytest.mark.parametrize("lines", [as_function, as_command])
@pytest.mark.parametrize(
    ("changed", "is_compatible"),
    [
        (lambda run, name, seed=1, fast=False: None, True),
        (lambda run, name: None, False),
        (lambda name, run, seed=1: None, False),
        (lambda run, name, seed=2: None, False),
        (lambda run, name, seed=1, *, fast: None, False),
    ],
)
def test_only_an_incompatible_signature_removes_a_line(lines, changed, is_compatible):
    assert (lines(lambda run, name, seed=1: None) <= lines(changed)) == is_compatible


@pytest.mark.parametrize(
    ("change", "is_compatible"),
    [
        ({"added": (int, 0)}, True),
        ({"mode": (Literal["a", "b", "c"], "a")}, True),
        ({"added": (int, ...)}, False),
        ({"mode": (Literal["a"], "a")}, False),
        ({"steps": (int, Field(1, le=9))}, False),
        ({"steps": (str, "")}, False),
    ],
)
def test_only_an_incompatible_field_removes_a_line(change, is_compatible):
    fields = {"steps": (int, 1), "mode": (Literal["a", "b"], "a")}
    before, after = (set(entries.model_entries("key", create_model("M", **each))) for each in (fields, fields | change))
    assert (before <= after) == is_compatible
