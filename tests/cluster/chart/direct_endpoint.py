"""Deploys and calls an endpoint on a host, without Kubernetes."""

from __future__ import annotations

import time
from contextlib import suppress

import httpx

TIMEOUT_S = 900
PAUSE_S = 1.0  # Faster polling would take the CPU from the endpoint.


def deploy(network, head, config):
    """Send a Serve configuration to a head's dashboard, as KubeRay does."""
    headers = {"Authorization": f"Bearer {head.environment['RAY_AUTH_TOKEN']}"}
    url = f"http://127.0.0.1:{network.forward(head, 8265)}/api/serve/applications/"
    httpx.put(url, json=config, headers=headers, timeout=TIMEOUT_S).raise_for_status()


class Client:
    """A tenant's client that connects to the host's own address, as a Service does, and retries during the start."""

    def __init__(self, network, host, key):
        self._host = host
        self._url = f"http://127.0.0.1:{network.forward(host, 8000)}"
        self._headers = {"Authorization": f"Bearer {key}"}

    def call(self, method, path, until=lambda response: True, **arguments):
        """Repeat a request until it succeeds and its response satisfies `until`."""
        deadline = time.monotonic() + TIMEOUT_S
        last_response = "no response"
        while time.monotonic() < deadline:
            with suppress(httpx.TransportError):
                response = httpx.request(method, self._url + path, headers=self._headers, timeout=300, **arguments)
                assert response.status_code in (200, 429, 503), response.text
                if response.is_success and until(response):
                    return response
                last_response = response.text
            time.sleep(PAUSE_S)
        logs = self._host.run("tail -n 5 /tmp/*.log /tmp/ray/session_latest/logs/worker-*.err", check=False).stdout
        raise AssertionError(f"{method} {path} timed out with {last_response}\n{logs}")

    def wait_for_status(self, path, status):
        """Return a video or an identity once it has this status."""
        state = self.call("GET", path, until=lambda response: response.json()["status"] in (status, "failed")).json()
        assert state["status"] == status, state
        return state

    def request_video(self, model, steps=2):
        """Request a video, and return its path."""
        body = {"model": model, "prompt": "a person nods", "num_inference_steps": steps}
        return f"/v1/videos/{self.call('POST', '/v1/videos', json=body).json()['id']}"

    def download(self, path):
        """Wait for a video, and return its description and its MP4 file."""
        return self.wait_for_status(path, "completed"), self.call("GET", f"{path}/content").content
