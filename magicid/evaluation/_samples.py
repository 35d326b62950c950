"""Builds the input of the evaluation metrics (a `Sample`) from a clip and its person's stored photos and embeddings.

Training jobs and the experiments in `magicid.laboratory` both use this.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import numpy as np

from magicid.clips.mp4 import Frames
from magicid.evaluation.metrics import Metrics, Sample
from magicid.people.images.photos import read_image
from magicid.people.segmentation.masks import read_mask
from magicid.runs.directory import Run

SampleFactory = Callable[[Frames, int, str], Sample]
"""Takes a clip's frames (F, H, W, 3), its frame rate and its prompt."""


def sample_factory(run: Run, metrics: Metrics, identity_id: str) -> SampleFactory:
    """Read a person's checked photos and masks, and return the function that builds the samples of their clips.

    Raises:
        StorageError: The person's files cannot be read.
        RewardError: A face model fails.
    """
    person = run.identity(identity_id)
    photos = [read_image(run.path(uri)) for uri in person.photos]
    masks = [read_mask(run.path(uri)) if uri else None for uri in person.masks]
    return partial(
        Sample,
        references=np.asarray(person.metric_references, np.float32),
        photos=photos if metrics.looks_at_photos else [],  # A job caches the factories of many people.
        photo_colours=metrics.photo_colours(photos, masks),
    )
