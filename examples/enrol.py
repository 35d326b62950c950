"""Enrol a person from photos through the HTTP API, and generate a video of them. Writes clip.mp4.

    MAGICID_API_KEY=... python examples/enrol.py ID CONSENT_REFERENCE PHOTO...

$MAGICID_URL names the endpoint if it is not at http://127.0.0.1:8000.
"""

import os
import sys
import time
import uuid
from pathlib import Path
from typing import Any
from urllib.parse import quote

import httpx

person, consent, *photos = sys.argv[1:]
headers = {"Authorization": f"Bearer {os.environ['MAGICID_API_KEY']}"}
api = httpx.Client(base_url=f"{os.environ.get('MAGICID_URL', 'http://127.0.0.1:8000')}/v1", headers=headers, timeout=60)


def call(method: str, path: str, **options: Any) -> httpx.Response:
    """Send a request. Retry it while the endpoint is unavailable, and exit with the message of any other error."""
    while (response := api.request(method, path, **options)).status_code == 503:
        time.sleep(float(response.headers.get("Retry-After", 5)))
    if response.is_error:
        sys.exit(response.json()["error"]["message"])
    return response


call("POST", "/identities", json={"id": person, "consent_status": "granted", "consent": consent})
for photo in map(Path, photos):
    verdict = call("PUT", f"/identities/{person}/photos/{quote(photo.name)}", content=photo.read_bytes()).json()
    print(f"{photo.name}: {verdict['message'] or 'accepted'}")

identity = call("POST", f"/identities/{person}/train").json()
for stored in identity["photos"]:
    if stored["code"] == "odd_photo":
        print(stored["message"])
while identity["status"] in ("queued", "training"):
    estimate = f", about {identity['remaining_seconds']} s left" if identity["remaining_seconds"] else ""
    print(f"{identity['status']}: {identity['progress']} % after {identity['elapsed_seconds']} s{estimate}")
    time.sleep(2)
    identity = call("GET", f"/identities/{person}").json()
if identity["status"] != "ready":
    sys.exit(identity["error"]["message"] if identity["error"] else identity["status"])

request = {"model": identity["model"], "prompt": "a person leans in on the beach"}
video = call("POST", "/videos", json=request, headers={"Idempotency-Key": str(uuid.uuid4())}).json()
while video["status"] in ("queued", "in_progress"):
    time.sleep(1)
    video = call("GET", f"/videos/{video['id']}").json()
Path("clip.mp4").write_bytes(call("GET", f"/videos/{video['id']}/content").content)
print(f"wrote clip.mp4 with {video['model']}")
