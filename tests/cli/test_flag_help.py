"""No help suggests that a flag takes a value."""

from importlib import import_module

import pytest
from typer.testing import CliRunner

from magicid.cli.programs import PROGRAMS

JOBS = [module for module, _ in PROGRAMS.values() if module.startswith("ray_jobs")]


@pytest.mark.parametrize("line", ["magicid.cli", "magicid.cli adapters push", "serve.admin add", *JOBS])
def test_flags_have_no_type(line):
    module, *words = line.split()
    output = CliRunner().invoke(import_module(module).app, [*words, "--help"]).output
    assert "Usage" in output
    assert "bool>" not in output
