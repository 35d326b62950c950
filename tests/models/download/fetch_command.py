"""Runs the command line for the tests of downloads."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.hub_server import HubServer

# Run the real CLI, replacing only the RAFT file's name, which contains a prefix of the file's hash.
RUN = """
import dataclasses, sys
from magicid.models.download import sources
raft, sys.argv = sys.argv[1], ["magicid", *sys.argv[2:]]
sources.OTHERS = tuple(dataclasses.replace(s, file=raft) if s.name == "raft" else s for s in sources.OTHERS)
from magicid.cli import app
app()
"""


def magicid(server: HubServer, raft: str, folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {
        **os.environ,
        "HF_ENDPOINT": server.url,
        "HF_HUB_OFFLINE": "0",
        "HF_HOME": str(folder / "hf-home"),
        "HF_HUB_DISABLE_TELEMETRY": "1",
        "HF_HUB_ETAG_TIMEOUT": "1500000000",  # Without magicid's cap, these values overflow the HTTP client.
        "HF_HUB_DOWNLOAD_TIMEOUT": "1500000000",
        "MAGICID_PACKS_URL": f"{server.url}/packs",
        "MAGICID_MODEL_CACHE": str(folder / "cache"),
        "NO_PROXY": "127.0.0.1",
        "PYTHONPATH": str(Path(__file__).parents[3]),
        "COLUMNS": "300",
    }
    command = [sys.executable, "-c", RUN, raft, *arguments]
    return subprocess.run(command, env=environment, cwd=folder, capture_output=True, text=True, timeout=600)
