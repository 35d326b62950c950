"""The API, dispatcher, proxies and admin commands load no model, so they must not import model libraries."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import pytest

from tests.ray_jobs.job import ROOT
from tests.serve.endpoint import publish

pytestmark = pytest.mark.slow

HEAVY = {"torch", "transformers", "diffusers", "deepspeed", "peft", "insightface"}
SCRIPTS = {
    "api": """
        from starlette.testclient import TestClient
        from serve import app, settings
        from serve.api import create_api
        from serve.parts import open_parts, open_tenants
        settings = settings.load({"adapters": f"{folder}/run", "data": folder})
        client = TestClient(create_api(settings, open_parts(settings)))
        client.headers["Authorization"] = f"Bearer {open_tenants(settings).add('team-a')}"
        assert client.get("/v1/models").status_code == client.get("/readyz").status_code == 200
        assert client.post("/v1/videos", json={"prompt": "a person nods"}).status_code == 200
    """,
    "dispatcher": """
        from serve import app, settings
        settings = settings.load({"data": f"{folder}/idle"})
        import asyncio
        async def work():
            dispatcher = app.DispatcherReplica(settings.model_dump(mode="json"), None).dispatcher
            await dispatcher.dispatch()
            dispatcher.expire()
        asyncio.run(work())
    """,
    "proxy": """
        from serve.middleware.proxy import middlewares
        assert middlewares()
    """,
    "console": """
        from typer.testing import CliRunner
        from serve.admin import app
        assert CliRunner().invoke(app, ["add", "team-b", f"data={folder}"]).exit_code == 0
    """,
}


def test_processes_without_a_model_import_no_model_libraries(tmp_path: Path) -> None:
    """One interpreter plays all the processes in turn, because each would spend seconds on the same imports."""
    publish(str(tmp_path / "run"), "ada", "team-a")
    script = "import sys; folder = sys.argv[1]\n"
    for process, lines in SCRIPTS.items():
        script += f"{dedent(lines)}\nassert not (found := {HEAVY} & {{*sys.modules}}), ({process!r}, found)\n"
    done = subprocess.run([sys.executable, "-c", script, tmp_path], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
