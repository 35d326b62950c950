"""Tests that the CLI and the endpoint report adapters of people without consent, and say how to delete them."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

import pytest
from typer.testing import CliRunner

from magicid import adapters, storage
from magicid.adapters import refusals
from magicid.cli import app
from serve.catalog import Catalog
from tests.adapters.admin_tenant import ADMIN

DENIAL = "I do not consent, I do not wish to participate"


@pytest.fixture
def run(tmp_path: Path) -> str:
    """Create a run with three adapters: one denies consent, one grants it, and one is a style without a reference."""
    storage.write_json(str(tmp_path / "run.json"), {})
    for name, consent in (("ada", DENIAL), ("bob", "form-17"), ("ink", "")):
        manifest = adapters.AdapterManifest("b" * 64, "c" * 64, rank=1, alpha=1, owner="studio", consent=consent)
        adapters.publish(str(tmp_path), name, name.encode(), manifest)
    return str(tmp_path)


def test_the_cli_reports_adapters_without_consent(run: str) -> None:
    assert refusals.denied_identities(run) == {"ada": DENIAL}
    result = CliRunner().invoke(app, ["identities", run], env={"COLUMNS": "300"})
    assert result.exit_code == 1
    status = CliRunner().invoke(app, ["status", run], env={"COLUMNS": "300"}).output
    for output in (result.output, status):
        assert f"ada has an adapter and has not consented: the manifest said {DENIAL!r}" in output
        assert "magicid identities delete ada --run" in output
        assert "".join(run.split()) in "".join(output.split())  # The status wraps a long path.
        assert "bob has" not in output
        assert "ink has" not in output
    (reported,) = json.loads(CliRunner().invoke(app, ["status", run, "--json"]).output)["not_consented"]
    assert reported["identity"] == "ada"


def test_the_suggested_command_survives_a_path_with_spaces() -> None:
    error = refusals.errors("/My Projects/run [1]", {"ada": DENIAL})["ada"]
    assert shlex.split(error.action) == ["magicid", "identities", "delete", "ada", "--run", "/My Projects/run [1]"]


def test_the_endpoint_reports_adapters_without_consent(run: str, caplog: pytest.LogCaptureFixture) -> None:
    catalog = Catalog(run, "face-world", "b" * 64, refresh_s=0)
    for _ in range(2):
        warnings = {model.identity: model.warning for model in catalog.models(ADMIN) if model.warning}
        assert warnings == {"ada": "ada has not consented: DELETE /v1/identities/ada removes all of the person's data"}
    (logged,) = caplog.messages
    assert DENIAL in logged
