"""Enrol a person and generate a video of them, with the client that openapi-python-client generates. Writes clip.mp4.

    MAGICID_API_KEY=... python generated_client.py ID CONSENT_REFERENCE PHOTO...

$MAGICID_URL names the endpoint if it is not at http://127.0.0.1:8000. docs/clients.md says how to generate the client.
"""

import os
import sys
import time
import uuid
from pathlib import Path

import httpx
from magicid_client import AuthenticatedClient
from magicid_client.api.identities import create_identity, retrieve_identity, train_identity, upload_photo
from magicid_client.api.videos import create_video, download_content, retrieve_video
from magicid_client.models import CreateIdentity, CreateVideo, ErrorBody, IdentityStatus, VideoStatus
from magicid_client.types import File


class RetryingTransport(httpx.HTTPTransport):
    """Repeats a request while the endpoint is starting or unavailable."""

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request up to ten times, and pause for `Retry-After` seconds after each 503."""
        request.read()  # A file can be streamed only once.
        for _ in range(9):
            response = super().handle_request(request)
            if response.status_code != 503:
                return response
            response.close()
            time.sleep(float(response.headers.get("Retry-After", 5)))
        return super().handle_request(request)


def checked[Result](result: Result | ErrorBody | None) -> Result:
    """Return the result of a call, or exit with its error message."""
    if result is None or isinstance(result, ErrorBody):
        sys.exit(result.error.message if result else "the endpoint sent an unexpected response")
    return result


person, consent, *photos = sys.argv[1:]
address = os.environ.get("MAGICID_URL", "http://127.0.0.1:8000")
client = AuthenticatedClient(address, os.environ["MAGICID_API_KEY"], httpx_args={"transport": RetryingTransport()})

enrolment = CreateIdentity(id=person, consent_status="granted", consent=consent)
checked(create_identity.sync(client=client, body=enrolment))
for photo in map(Path, photos):
    with photo.open("rb") as file:
        verdict = checked(upload_photo.sync(person, photo.name, client=client, body=File(file)))
    print(f"{photo.name}: {verdict.message or 'accepted'}")

identity = checked(train_identity.sync(person, client=client))
while identity.status in (IdentityStatus.QUEUED, IdentityStatus.TRAINING):
    time.sleep(1)
    identity = checked(retrieve_identity.sync(person, client=client))
if identity.status != IdentityStatus.READY:
    sys.exit(identity.error.message if identity.error else identity.status)

request = CreateVideo(model=identity.model, prompt="a {class_word} talks in the snow")
video = checked(create_video.sync(client=client, body=request, idempotency_key=str(uuid.uuid4())))
while video.status in (VideoStatus.QUEUED, VideoStatus.IN_PROGRESS):
    time.sleep(1)
    video = checked(retrieve_video.sync(video.id, client=client))
Path("clip.mp4").write_bytes(checked(download_content.sync(video.id, client=client)).payload.read())
