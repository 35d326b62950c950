"""Denials name the pushed copies that they do not reach, and `pull` compares the base model."""

import pytest
from typer.testing import CliRunner

from magicid import adapters, recipe
from magicid.adapters import sharing
from magicid.cli import app
from magicid.runs.directory import Run
from ray_jobs.monitoring.progress import Display
from ray_jobs.submitting.inputs import upload_people
from tests.lifecycle.driver import weights
from tests.ray_jobs import instant
from tests.serve.enrolment_bench import Bench, ok


@pytest.fixture
def hub(tmp_path):
    return str(tmp_path / "hub")


@pytest.fixture
def run(tmp_path, hub):
    """A run whose only adapter, ada's, was pushed to `hub`."""
    run = str(tmp_path / "run")
    adapters.publish(run, "ada", weights("ada"), adapters.AdapterManifest("a" * 64, "", 1, 1.0, owner="a"))
    sharing.push(run, "ada", hub)
    return run


@pytest.mark.parametrize(
    "command", ["identities withdraw ADA --run {}", "identities block ada --run {}", "adapters reject {} ada"]
)
def test_a_command_names_the_copy(run, hub, command):
    result = CliRunner().invoke(app, [word.format(run) for word in command.split()])
    assert result.exit_code == 0, result.output
    assert f"was pushed to {hub}" in result.output


def test_a_manifests_withdrawal_names_the_copy_in_the_upload_and_in_the_job(run, hub, tmp_path, monkeypatch):
    lines = []
    monkeypatch.setattr(Display, "say", lambda self, text, *_: lines.append(text))
    people = instant.manifest(tmp_path, [instant.person("ada", consent_status="withdrawn")])
    instant.start(upload_people(people, run, instant.settings(), lines.append).location, run)
    assert sum(f"was pushed to {hub}" in line for line in lines) == 2


def test_the_routes_name_the_copy(tmp_path, hub):
    bench = Bench(tmp_path)
    identity = bench.enrol(bench.a)
    bench.finish(identity)
    sharing.push(bench.run.location, identity, hub)
    assert ok(bench.a.put("/v1/identities/42/consent", json={"consent_status": "withdrawn"}))["pushed_to"] == [hub]
    assert ok(bench.root.put(f"/v1/identities/{identity}/block"))["pushed_to"] == [hub]


def test_pull_says_that_a_run_cannot_serve_another_base_model(run, hub, tmp_path, caplog):
    same = str(tmp_path / "same")
    other = str(tmp_path / "other")
    Run(same).open(recipe.load("demo"), "a" * 64)
    Run(other).open(recipe.load("demo"), "b" * 64)
    assert CliRunner().invoke(app, ["adapters", "pull", hub, same]).exit_code == 0
    result = CliRunner().invoke(app, ["adapters", "pull", hub, other])
    assert result.exit_code != 0
    assert "cannot serve" in result.output
    assert adapters.list_identities(other) == []

    sharing.pull(hub, other)  # Existing programs keep working.
    assert "cannot serve" in caplog.text
