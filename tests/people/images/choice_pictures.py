"""Builds the pictures from which the photo check chooses."""

from __future__ import annotations

from tests.people.photo_check import photo


def pictures(angles):
    return [photo((angle, 25), seed=seed) for seed, angle in enumerate(angles)]
