"""Tiny pipeline folders, shared by all backbone tests."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.tiny_models import tiny_folder


@pytest.fixture(scope="session")
def folders(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Return a tiny pipeline folder for each recipe name."""
    root = tmp_path_factory.mktemp("backbones")
    by_recipe = {
        name: tiny_folder(name, root / name) for name in ("hunyuan-480p", "wan-480p", "wan22-480p", "wan22-5b")
    }
    small_wan = root / "Wan2.1-T2V-1.3B-Diffusers"  # This name selects the published sizes.
    shutil.copytree(by_recipe["wan-480p"], small_wan)
    return {**by_recipe, "wan-trial": small_wan, "hunyuan-paper": by_recipe["hunyuan-480p"]}
