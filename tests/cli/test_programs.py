"""Tests of `magicid run`, `submit`, `serve` and `admin`, which start programs of the other packages."""

from __future__ import annotations

import importlib.util
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from magicid.cli import app
from magicid.cli.programs import PROGRAMS, check_packages
from magicid.errors import MagicIDError


def test_every_program_exists_and_is_listed() -> None:
    output = CliRunner().invoke(app, ["--help"], env={"COLUMNS": "200"}).output
    for name, (module, help_text) in PROGRAMS.items():
        assert importlib.util.find_spec(module)
        assert f" {name} " in output
        assert help_text in output


def test_all_arguments_are_passed_to_the_program(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["magicid"])
    result = CliRunner().invoke(app, ["admin", "add", "--help"], env={"COLUMNS": "200"})
    assert result.exit_code == 0
    assert "--max-open" in result.output
    assert Path(sys.argv[0]).name == "magicid admin"


@pytest.mark.parametrize("name", ["serve.py", "ray_jobs/__init__.py"])
def test_a_file_that_shadows_a_package_is_reported(tmp_path: Path, name: str) -> None:
    check_packages(str(tmp_path))
    (tmp_path / name).parent.mkdir(exist_ok=True)
    (tmp_path / name).touch()
    with pytest.raises(MagicIDError, match="shadows magicid's package"):
        check_packages(str(tmp_path))


@pytest.mark.slow
def test_admin_commands_import_no_model_libraries() -> None:
    script = (
        "import sys, serve.admin;"
        "heavy = {'torch', 'ray', 'diffusers', 'transformers', 'onnxruntime'} & set(sys.modules);"
        "assert not heavy, heavy"
    )
    subprocess.run([sys.executable, "-c", script], check=True)
