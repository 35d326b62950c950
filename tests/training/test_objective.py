"""`build_objective` assembles the losses of HPO, a variant of Diffusion-DPO, so that they share their forward passes.

Besides the preference loss on pairs, HPO has losses on single clips. `likeness` enables the face loss, and
`motion_guidance` a target that needs a pass of the frozen base model. `followed()` and `hold()` supply their inputs for
a tiny model. "The released function" is `train_hpo`, the older entry point that is kept for compatibility.
"""

from dataclasses import replace

import pytest
from tiny_backbone import MemoryPairs, followed, hold
from tiny_objective import GUIDED, prepared
from tiny_training import Killed, equal, kill_at

from magicid.compat.hpo import train_hpo
from magicid.training.checkpoint import CheckpointStore
from magicid.training.hpo import optimize
from magicid.training.losses.clip_loss import ClipLoss


@pytest.mark.slow
@pytest.mark.parametrize("changes", [GUIDED, {"likeness": 1}, {"motion_guidance": 2}, {}])
def test_a_checkpoint_of_the_released_function_resumes_bit_for_bit(tmp_path, changes):
    context, objective, reference = prepared(steps=3, pair_every=2, **changes)
    checkpoints = CheckpointStore(str(tmp_path), "hpo")
    hpo = context.settings
    with pytest.raises(Killed):
        train_hpo(
            context.engine,
            context.backbone,
            MemoryPairs(),
            reference,
            hpo,
            context.trainer,
            6.0,
            checkpoints,
            followed=followed() if hpo.likeness else None,
            hold=hold() if hpo.motion_guidance else None,
            on_step=kill_at(2),
        )
    resumed, whole = (optimize(context, objective, reference, store) for store in (checkpoints, None))
    assert equal(resumed.lora_state, whole.lora_state)


class BaseDistance(ClipLoss):
    weight = 100.0
    frozen_models = ("base",)

    def __call__(self, batch, prediction):
        distance = (prediction.velocity - prediction.frozen["base"]).abs().flatten(1).mean(1)
        return distance, {"base_distance": distance}


@pytest.mark.slow
def test_a_further_loss_is_trained_and_logged_without_a_further_pass():
    context, objective, reference = prepared(steps=1, **GUIDED)
    plain = optimize(context, objective, reference)
    passes = context.backbone.calls
    losses = replace(objective.clip_losses, losses=[*objective.clip_losses.losses, BaseDistance()])
    extended = optimize(context, replace(objective, clip_losses=losses), reference)
    assert context.backbone.calls == 2 * passes
    assert extended.history[0].keys() - plain.history[0].keys() == {"base_distance"}
    assert not equal(extended.lora_state, plain.lora_state)


@pytest.mark.parametrize(("changes", "highest"), [({}, 0.9), ({"face_max_noise": 1.0}, 1.0)])
def test_the_recipe_limits_the_noise_of_the_face_loss(changes, highest):
    assert prepared(**GUIDED, **changes)[1].clip_losses.select_applicable().noise_range == (0.0, highest)
