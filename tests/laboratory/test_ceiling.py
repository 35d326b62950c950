"""Tests the measurement of how much face similarity survives a VAE round trip.

This is the ceiling for any adapter, because generated clips pass through the same decoder. The measured person is a
cartoon with six photos. A `Row` holds similarities by clip and frame, and the index of each clip's person (`owners`).
"""

from __future__ import annotations

import numpy as np
import pytest

from magicid import recipe
from magicid.laboratory.ceiling import Row, markdown, measure
from magicid.world import SAME_PERSON


@pytest.mark.studies
def test_the_vae_round_trip_lowers_face_similarity_but_keeps_the_identity() -> None:
    clips, decoded, photos, decoded_photos = measure(recipe.load("face-world"), count=1)
    assert [row.name for row in (clips, decoded, photos, decoded_photos)] == [
        "clips",
        "clips, decoded",
        "photos",
        "photos, decoded",
    ]
    assert clips.similarities.shape == decoded.similarities.shape == (len(clips.owners), 13)
    assert len(photos.owners) == 6
    assert clips.clips.mean() > 0.75
    assert 0.2 < decoded.clips.mean() < clips.clips.mean() - 0.05
    assert decoded_photos.clips.mean() > decoded.clips.mean()
    assert photos.by_frame == pytest.approx(photos.by_frame[0])  # All frames of a still clip are equal.


def test_the_table_reports_means_per_person_and_per_frame() -> None:
    row = Row("x", np.array([[0.6, 0.5], [0.7, np.nan], [0.2, 0.4]]), [0, 0, 1])
    line = markdown([row]).splitlines()[2].split(" | ")
    assert SAME_PERSON == 0.545
    assert line[2].startswith("0.46")  # People have equal weight: the mean of (0.55 + 0.7) / 2 and 0.3.
    assert line[3].startswith("0.50 ")  # Both of the first person's clips pass, and the other person's clip does not.
    assert line[4:6] == ["0.500", "0.450"]
