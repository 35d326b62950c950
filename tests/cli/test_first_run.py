"""The help and the examples that a newcomer meets first."""

from pathlib import Path

import pytest
from typer.testing import CliRunner

from magicid import cli
from ray_jobs import customize
from serve import local
from serve.settings import ServeSettings


@pytest.mark.parametrize(
    ("app", "command"),
    [(cli.app, []), (cli.app, ["check"]), (cli.app, ["identities"]), (customize.app, []), (local.app, [])],
)
def test_the_short_option_prints_the_same_help(app, command):
    short, long = (CliRunner().invoke(app, [*command, option]) for option in ("-h", "--help"))
    assert (short.exit_code, short.output) == (0, long.output)
    assert "─ Options ─" in short.output


def test_serve_lists_its_settings_without_the_manual():
    assert "docs/" not in CliRunner().invoke(local.app, ["--help"]).output
    assert set(CliRunner().invoke(local.app, ["--list-settings"]).output.split()) >= set(ServeSettings.model_fields)


def test_the_examples_include_the_table_of_videos_and_keep_an_edited_one(tmp_path):
    table = tmp_path / "videos.csv"
    CliRunner().invoke(cli.app, ["examples", str(tmp_path)])
    assert table.read_text() == (Path(__file__).parents[2] / "examples" / "videos.csv").read_text()
    table.write_text("edited")
    assert CliRunner().invoke(cli.app, ["examples", str(tmp_path)]).exit_code == 0
    assert table.read_text() == "edited"
