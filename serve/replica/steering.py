"""Checks that a replica, whose recipe may differ from the run's, can steer with the run's face embeddings.

Steering guides a video toward a person's face during denoising, by a face recogniser's gradient. Its targets are the
embeddings of the person's photos that the training run stored, which are meaningless to any other recogniser.
"""

from __future__ import annotations

from magicid.videos._generation.steering import SteeringTargets, steering_targets
from serve.replica.run_recipe import stored_recipe
from serve.schema import Job


def steered_toward(run: str, job: Job, recogniser: str) -> SteeringTargets:
    """Return the job's `steering_targets`, if the run's embeddings come from the model at the location `recogniser`.

    Raises:
        StorageError: The run cannot be read.
    """
    targets = steering_targets(run, job)
    if targets.embeddings and not _embeds_with(run, recogniser):
        return SteeringTargets(skipped="other_recogniser")
    return targets


def _embeds_with(run: str, recogniser: str) -> bool:
    """Return whether the run's face embeddings were computed by this recogniser. Only the folder names are compared."""
    if (stored := stored_recipe(run)) is None:
        return False
    return stored.rewards.identity.rstrip("/").rpartition("/")[2] == recogniser.rstrip("/").rpartition("/")[2]
