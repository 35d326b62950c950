"""A command that a notebook starts can draw plots, although it inherits the notebook's backend."""

import os
import subprocess
import sys

import pytest

from magicid.utils import _notebooks


def test_plots_can_be_imported_with_a_notebooks_backend():
    environment = os.environ | {"MPLBACKEND": "module://matplotlib_inline.backend_inline"}
    subprocess.run([sys.executable, "-c", "import magicid.evaluation.figures"], env=environment, check=True)


@pytest.mark.parametrize("backend", ["TkAgg", "module://matplotlib.backends.backend_svg"])
def test_an_installed_backend_stays(backend, monkeypatch):
    monkeypatch.setenv("MPLBACKEND", backend)
    _notebooks.drop_missing_plot_backend()
    assert os.environ["MPLBACKEND"] == backend
