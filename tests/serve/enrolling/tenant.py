"""A tenant's app, which enrols an example person under the id 42."""

from __future__ import annotations

from contextlib import suppress

import httpx

from tests.ray_jobs.job import ROOT

PERSON = "/v1/identities/42"
TIMEOUT_S, PAUSE_S = 900, 1.0  # Faster polling would take the CPU from the job.


class Tenant:
    """A client that repeats a request until the server responds, as apps do."""

    def __init__(self, served, name, person):
        self.served = served
        self.name = name
        self.photos = sorted((ROOT / "examples" / "identities" / person).glob("*.png"))
        self.headers = {"Authorization": f"Bearer {served.add_tenant(name)}"}

    def call(self, method, path, **arguments):
        def attempt():
            with suppress(httpx.TransportError):
                response = self.served.client.request(method, path, headers=self.headers, **arguments)
                assert response.status_code in (200, 429, 500, 503), response.text
                return response.status_code == 200 and response.json()

        return self.served.wait(attempt, TIMEOUT_S, PAUSE_S)

    def enrol(self):
        self.call("POST", "/v1/identities", json={"id": "42", "consent_status": "granted", "consent": "form-17"})
        for photo in self.photos[:3]:
            self.upload(photo)
        return self.call("POST", f"{PERSON}/train")["identity"]

    def upload(self, photo):
        assert self.call("PUT", f"{PERSON}/photos/{photo.name}", content=photo.read_bytes())["accepted"]

    def generate(self, model):
        video = self.call("POST", "/v1/videos", json={"model": model, "prompt": "a person nods"})
        return self.wait_for(f"/v1/videos/{video['id']}", lambda state: state["status"] == "completed")

    def wait_for(self, path, condition):
        def reached():
            state = self.call("GET", path)
            assert state["status"] not in ("failed", "cancelled"), state
            return condition(state) and state

        return self.served.wait(reached, TIMEOUT_S, PAUSE_S)
