"""Calls an endpoint through its Service."""

from __future__ import annotations

import functools
import itertools
import random
from contextlib import suppress

import httpx

from tests.cluster.manifests import ROOT

TIMEOUT_S = 900


class Client:
    """A tenant's client. Like kube-proxy, it sends each request to one of the Service's ready pods."""

    def __init__(self, kubelet, service, key):
        self._kubelet = kubelet
        self._service = service
        self._headers = {"Authorization": f"Bearer {key}"}
        self._seeds = itertools.count()
        plane = kubelet.plane
        self._local_port = functools.cache(lambda address: plane.network.forward(plane.host, 8000, address))

    def _addresses(self):
        return [address for service, _, address in self._kubelet.plane.endpoints() if service == self._service]

    def send(self, method, path, **arguments):
        """Send a request once, as soon as the Service has a ready pod."""
        port = self._local_port(random.choice(self._kubelet.wait(self._addresses, TIMEOUT_S)))
        return httpx.request(method, f"http://127.0.0.1:{port}{path}", headers=self._headers, timeout=120, **arguments)

    def call(self, method, path, until=lambda response: True, **arguments):
        """Repeat a request until it succeeds and its response satisfies `until`."""

        def attempt():
            with suppress(httpx.TransportError):
                response = self.send(method, path, **arguments)
                assert response.status_code in (200, 429, 503), response.text
                if response.is_success and until(response):
                    return response
            return None

        return self._kubelet.wait(attempt, TIMEOUT_S)

    def wait_for_status(self, path, status):
        """Return a video or an identity once it has this status."""
        ends = (status, "completed", "failed")
        state = self.call("GET", path, until=lambda response: response.json()["status"] in ends).json()
        assert state["status"] == status, state
        return state

    def request_training(self, name):
        """Enrol an example person, and return the identity's path."""
        path = f"/v1/identities/{name}"
        self.call("POST", "/v1/identities", json={"id": name, "consent_status": "granted", "consent": "form-17"})
        for photo in sorted((ROOT / "examples/identities/ada").glob("*.png"))[:3]:
            self.call("PUT", f"{path}/photos/{photo.name}", content=photo.read_bytes())
        self.call("POST", f"{path}/train")
        return path

    def request_video(self, model, steps=2):
        """Request a new video, and return its path."""
        body = {"model": model, "prompt": "a person nods", "num_inference_steps": steps, "seed": next(self._seeds)}
        return f"/v1/videos/{self.call('POST', '/v1/videos', json=body).json()['id']}"

    def download(self, path):
        """Wait for a video, and return its description and its MP4 file."""
        return self.wait_for_status(path, "completed"), self.call("GET", f"{path}/content").content
