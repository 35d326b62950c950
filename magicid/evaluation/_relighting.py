"""Predicts colours in another light, by scaling each RGB channel (von Kries adaptation)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import product

import cv2
import numpy as np

from magicid.evaluation.head_colours import Floats, Lab

# The shares of the difference between two scenes that are tried. A coloured lamp can tint a face more than its scene.
_EXPOSURE_SHARES = np.linspace(0, 1, 5)
_TINT_SHARES = np.linspace(0, 1.5, 7)
_BLACK = 0.02  # A darker channel is noise, and would give an arbitrary gain.


def relit(colours: Floats, lights: Sequence[Lab | None], targets: Sequence[Lab | None]) -> Iterator[Floats]:
    """Yield CIELAB colours (N, 3) as they would look in lights between their own and the targets.

    A scene's mean colour comes partly from its light and partly from its surfaces, so any part of the median
    difference in exposure and in tint may be light. If the lights are unknown, nothing is yielded.
    """
    known = np.array([(light, target) for light, target in zip(lights, targets, strict=True) if light and target])
    if not len(known):
        return
    own, wanted = (np.log(_convert(known[:, side], cv2.COLOR_Lab2RGB).clip(_BLACK)) for side in (0, 1))
    log_gains = np.median(wanted - own, axis=0)
    exposure = log_gains.mean()
    rgb = _convert(colours, cv2.COLOR_Lab2RGB)
    for of_exposure, of_tint in product(_EXPOSURE_SHARES, _TINT_SHARES):
        gains = np.exp(of_exposure * exposure + of_tint * (log_gains - exposure))
        yield _convert((rgb * gains).clip(0, 1), cv2.COLOR_RGB2Lab)


def _convert(colours: Floats, conversion: int) -> Floats:
    return np.asarray(cv2.cvtColor(colours[None].astype(np.float32), conversion)[0])
