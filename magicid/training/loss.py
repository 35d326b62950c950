"""The preference loss of Hybrid Preference Optimization (HPO), a variant of Diffusion-DPO.

The MagicID paper prints its objective (equations 9 and 27) as E[beta log sigma(+z)] with

    z = (e_w - e_w_ref) - (e_l - e_l_ref),      e = squared error of the predicted velocity.

That cannot be meant literally: it has no lower bound, and its slope is largest for pairs that are already ranked
correctly. The paper's own derivation (equations 5 to 8, as in Diffusion-DPO) gives

    loss = -log sigma(inside),      inside = -0.5 beta z,

which this module implements. Here beta is inside the sigmoid, and a wrongly ranked pair gets the larger weight
sigma(-inside). The paper's norm is a sum over millions of latent values, which would saturate the sigmoid immediately.
As in public implementations of Diffusion-DPO, e is instead the *mean* over C, F, H and W in float32, with a large beta.
The loss is ln 2 when policy and reference agree.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor


@dataclass(frozen=True)
class HpoLoss:
    """The HPO loss of B pairs, with diagnostics for logging.

    All fields except `loss` are float32 tensors of shape (B,). Only `loss`, `per_pair` and the policy's errors carry a
    gradient.

    Attributes:
        loss: scalar, mean over pairs of -log sigma(inside); exactly ln 2 where policy and reference agree.
        per_pair: the loss of each pair.
        inside: -0.5 beta z; positive where the policy prefers the winner more than the reference does.
        accuracy: 1 where inside > 0, else 0.
        gradient_factor: sigma(-inside), the weight of the pair in the gradient, 0..1.
        policy_winner, policy_loser, reference_winner, reference_loser: the four errors, mean squared velocity error.
    """

    loss: Tensor
    per_pair: Tensor
    inside: Tensor
    accuracy: Tensor
    gradient_factor: Tensor
    policy_winner: Tensor
    policy_loser: Tensor
    reference_winner: Tensor
    reference_loser: Tensor


def velocity_error(prediction_BCFHW: Tensor, target_BCFHW: Tensor) -> Tensor:
    """Return the mean squared error (B,) between two velocities of shape (B, C, F, H, W), computed in float32."""
    return (prediction_BCFHW.float() - target_BCFHW.float()).square().flatten(1).mean(1)


def hpo_loss(
    policy_winner: Tensor,
    policy_loser: Tensor,
    reference_winner: Tensor,
    reference_loser: Tensor,
    target_winner: Tensor,
    target_loser: Tensor,
    *,
    beta: float,
) -> HpoLoss:
    """Compute the HPO loss of B pairs from predicted and target velocities, all of shape (B, C, F, H, W).

    The reference is treated as a constant. This follows MagicID's equations 5 to 8. The module docstring explains why
    equations 9 and 27 are not used as printed.

    Args:
        beta: how strongly the policy is tied to the reference, scaled for mean errors. The gradient of one pair is 0.5
            beta sigma(-inside) (d e_w - d e_l).
    """
    return hpo_loss_from_errors(
        velocity_error(policy_winner, target_winner),
        velocity_error(policy_loser, target_loser),
        velocity_error(reference_winner, target_winner),
        velocity_error(reference_loser, target_loser),
        beta=beta,
    )


def hpo_loss_from_errors(
    policy_winner: Tensor, policy_loser: Tensor, reference_winner: Tensor, reference_loser: Tensor, *, beta: float
) -> HpoLoss:
    """Compute the HPO loss of B pairs from four `velocity_error` results, each (B,), which may be cached values."""
    reference_winner, reference_loser = reference_winner.detach(), reference_loser.detach()
    inside = -0.5 * beta * ((policy_winner - reference_winner) - (policy_loser - reference_loser))
    per_pair = F.softplus(-inside)  # -log sigma(x) = softplus(-x), without overflow
    inside = inside.detach()
    return HpoLoss(
        loss=per_pair.mean(),
        per_pair=per_pair,
        inside=inside,
        accuracy=(inside > 0).float(),
        gradient_factor=torch.sigmoid(-inside),
        policy_winner=policy_winner,
        policy_loser=policy_loser,
        reference_winner=reference_winner,
        reference_loser=reference_loser,
    )
