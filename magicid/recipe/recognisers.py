"""The thresholds of each face recogniser, with their sources. Cosine similarities do not carry over between them."""

from __future__ import annotations

from dataclasses import dataclass

SAME_PERSON = 0.545  # The threshold of the recogniser that evaluates the demo's cartoon faces.


@dataclass(frozen=True)
class Thresholds:
    """One recogniser's cosine similarities. The defaults are estimates for ArcFace models.

    Attributes:
        source: where the values that differ from the defaults come from.
        verified: the minimum at which a clip shows the person, or None if it is unknown (`evaluation.verified`).
        photo: the minimum between a person's photos (`identities.outlier_similarity`), and between them and a
            verifier's selfie (the server's `selfie_similarity`).
        stranger: the mean between strangers of one demographic group. Training measures its gain in similarity from
            this value if the untrained model's sample images fail or show no face.
    """

    source: str = "Estimates for ArcFace models."
    verified: float | None = None
    photo: float = 0.3
    stranger: float = 0.0


BY_FOLDER = {
    "auraface": Thresholds(
        "Measured with YuNet by github.com/archledger/irlume (`docs/recognition-results/data`). On LFW, 0.385 accepts "
        "1 in 10,000 pairs of strangers, and 0.4 rejects 7% of the pairs of one person. Within FairFace's seven "
        "groups, strangers average 0.10 to 0.16, and their 99th percentile is 0.28 to 0.39.",
        verified=0.385,
        photo=0.4,
        stranger=0.16,
    ),
    "sface": Thresholds("0.363 is from OpenCV's model zoo. The others are estimates.", verified=0.363),
    "world:identity_metric": Thresholds(
        f"{SAME_PERSON} was measured (`magicid/world/README.md`). The others are estimates.", verified=SAME_PERSON
    ),
}


def thresholds(location: str) -> Thresholds:
    """Return a recogniser's thresholds by the last part of its location, or the defaults if it is unknown."""
    return BY_FOLDER.get(location.rstrip("/").rpartition("/")[2], Thresholds())
