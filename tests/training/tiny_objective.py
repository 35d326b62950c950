"""Builds the objective of preference training (HPO) for a tiny model."""

from tiny_backbone import MemoryPairs, followed, hold, hpo_settings
from tiny_training import make_engine, reference_of

from magicid.training.losses.base import TrainingContext
from magicid.training.objective import RoundData, build_objective

# These settings add the face-identity loss and motion guidance to the preference loss.
GUIDED = {"likeness": 1, "motion_guidance": 2}


def prepared(noise_range=(0.0, 1.0), **changes):
    """Return the context, objective and reference adapter that `optimize` takes, with `changes` to HPO's settings."""
    engine, backbone, trainer = make_engine(noise_range=noise_range)
    context = TrainingContext(engine, backbone, hpo_settings(**changes), trainer, 6.0)
    face = followed()
    data = RoundData(MemoryPairs(), face.clips, 4, lambda: (face.likeness, face.person), hold().motion_weight)
    return context, build_objective(context, data), reference_of(engine)
