"""A fixture that redirects this process's Hugging Face Hub requests to a local server."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from huggingface_hub import constants

from tests.hub_server import HubServer, hub_server


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[HubServer]:
    """Start an empty local Hub and change the working directory to `tmp_path`."""
    with hub_server(tmp_path / "hub") as server:
        for name, value in {
            "ENDPOINT": server.url,
            "HUGGINGFACE_CO_URL_TEMPLATE": f"{server.url}/{{repo_id}}/resolve/{{revision}}/{{filename}}",
            "HF_HUB_OFFLINE": False,
            "HF_HUB_CACHE": str(tmp_path / "hf-cache"),
        }.items():
            monkeypatch.setattr(constants, name, value)
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        monkeypatch.setenv("MAGICID_MODEL_CACHE", str(tmp_path / "cache"))
        monkeypatch.setenv("COLUMNS", "400")
        monkeypatch.chdir(tmp_path)
        yield server
