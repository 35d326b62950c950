"""The endpoint as a user deploys it on a running Ray cluster: `serve deploy serve/config.yaml`."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
import yaml

from magicid.adapters import certificates
from tests.ray_jobs.job import ROOT, free_ports

SERVE = Path(sys.executable).with_name("serve")
TIMEOUT_S = 400


class Deployment:
    """A client of the deployed endpoint. `log` is the Ray head's log, which a timeout shows."""

    def __init__(self, client: httpx.Client, log: Path) -> None:
        self.client = client
        self._log = log

    def get(self, path: str, until: Callable[[httpx.Response], bool] = lambda response: True) -> httpx.Response:
        """Repeat a request until its response has the status 200 and satisfies `until`."""
        deadline = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:
            try:
                response = self.client.get(path)
            except httpx.TransportError:  # The proxy is not listening yet.
                pass
            else:
                assert response.status_code == 200 or "retry-after" in response.headers, response.text
                if response.status_code == 200 and until(response):
                    return response
            time.sleep(0.5)
        raise AssertionError(f"GET {path} timed out:\n{self._log.read_text()[-3000:]}")

    def generate(self, **fields: object) -> tuple[dict[str, Any], bytes]:
        """Request a video and wait for it. Return its description and its MP4 file."""
        response = self.client.post("/v1/videos", files={name: (None, str(value)) for name, value in fields.items()})
        assert response.status_code == 200, response.text
        path = f"/v1/videos/{response.json()['id']}"
        video = self.get(path, until=lambda response: response.json()["status"] in ("completed", "failed")).json()
        assert video["status"] == "completed", video
        return video, self.get(f"{path}/content").content


@contextmanager
def deployed(head: dict[str, str], log: Path, folder: Path, tenant: str, **settings: str) -> Iterator[Deployment]:
    """Deploy the shipped configuration with these settings and its data in `folder`, and yield a client of `tenant`."""
    database = f"sqlite:///{folder / 'records.sqlite'}"
    (port,) = free_ports(1)
    config = yaml.safe_load((ROOT / "serve/config.yaml").read_text())
    config["http_options"] |= {"host": "127.0.0.1", "port": port}
    arguments = config["applications"][0]["args"]
    certificates.make_files((folder / arguments["certificate"]).parent)
    arguments |= {name: str(folder / arguments[name]) for name in ("certificate", "private_key")}
    arguments |= {"clips": str(folder / "clips"), "database": database, **settings}
    (folder / "config.yaml").write_text(yaml.safe_dump(config))
    add_tenant = [sys.executable, "-m", "serve.admin", "add", tenant, f"database={database}"]
    key = subprocess.run(add_tenant, check=True, capture_output=True, text=True).stdout.strip()

    address = ["--address", head["RAY_ADDRESS"]]
    subprocess.run([SERVE, "deploy", *address, folder / "config.yaml"], check=True, env=head, capture_output=True)
    try:
        headers = {"Authorization": f"Bearer {key}"}
        with httpx.Client(base_url=f"http://127.0.0.1:{port}", headers=headers, timeout=60) as client:
            deployment = Deployment(client, log)
            deployment.get("/healthz")
            yield deployment
    finally:
        subprocess.run([SERVE, "shutdown", "--yes", *address], env=head, check=True)
