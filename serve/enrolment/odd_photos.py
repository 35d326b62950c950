"""Finds the photos that show a different person from the rest of an identity's photos, or that lack colour.

The warnings are computed from the stored face embeddings, so they follow every upload and deletion and need no model.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from magicid.people.images.faces import find_outliers
from serve.enrolment.fingerprints import Fingerprint

MIXED_PEOPLE = "mixed_people"
ODD_PHOTO = "odd_photo"
MONOCHROME = "monochrome"


def warning_codes(fingerprints: Sequence[Fingerprint], min_similarity: float) -> list[str]:
    """Return each photo's warning, or "" if it has none.

    If one person appears in more photos than any other, the other people's photos get `ODD_PHOTO`. In a tie, any photo
    could be the wrong one, so all get `MIXED_PEOPLE`. Both take precedence over `MONOCHROME`.

    Args:
        fingerprints: The photos' fingerprints, oldest first. Only those from the newest one's recogniser are compared.
        min_similarity: The mean cosine similarity from which faces belong to one person.
    """
    codes = [MONOCHROME if each.is_monochrome else "" for each in fingerprints]
    compared = [index for index, each in enumerate(fingerprints) if each.recogniser == fingerprints[-1].recogniser]
    if not compared:
        return codes
    embeddings = np.stack([fingerprints[index].embedding for index in compared])
    outliers = list(find_outliers(embeddings, min_similarity))
    runner_up_photos = len(outliers) - len(find_outliers(embeddings[outliers], min_similarity))
    is_tie = len(compared) - len(outliers) == runner_up_photos
    for position in range(len(compared)) if is_tie else outliers:
        codes[compared[position]] = MIXED_PEOPLE if is_tie else ODD_PHOTO
    return codes
