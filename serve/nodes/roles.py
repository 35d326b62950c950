"""Lists what a replica of each Ray Serve deployment must check on its node before it starts.

Every replica also checks that it runs the release of magicid that deployed the endpoint.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Role:
    """The dependencies of one deployment.

    Attributes:
        uses_stores: It needs the shared database, clip storage and run.
        serves_videos: It also needs the video model and the signing certificate.
        recognises_faces: It computes face embeddings, which must be comparable with the run's.
        starts_first: Its stores are the reference for the others. This suits the API, which reports their failures.
    """

    uses_stores: bool = False
    serves_videos: bool = False
    recognises_faces: bool = False
    starts_first: bool = False


ROLES = {
    "Api": Role(uses_stores=True, serves_videos=True, starts_first=True),
    "Dispatcher": Role(uses_stores=True),
    # A replica starts its other ranks after the check, on its own node.
    "Engine": Role(uses_stores=True, serves_videos=True, recognises_faces=True),
    "PhotoCheck": Role(recognises_faces=True),
    "Moderation": Role(),
}
