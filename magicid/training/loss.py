"""The preference loss of Hybrid Preference Optimization (HPO), a variant of Diffusion-DPO.

Let e_w and e_l be the trained policy's squared velocity errors on a pair's winner and loser, and let e_w_ref and
e_l_ref be the frozen reference model's errors. This module implements

    z = (e_w - e_w_ref) - (e_l - e_l_ref)
    inside = -0.5 * beta * z
    loss = -log sigmoid(inside)

The loss is ln 2 when policy and reference agree. Each pair's gradient is weighted by sigmoid(-inside), so wrongly
ranked pairs count most.

This follows the derivation in the MagicID paper (equations 5 to 8, as in Diffusion-DPO). The paper prints its final
objective (equations 9 and 27) as E[beta * log sigmoid(+z)], which cannot be meant literally. That expression has no
lower bound, and its slope is largest for pairs that are already ranked correctly.

The paper sums each error over millions of latent values, which would saturate the sigmoid immediately. Like public
implementations of Diffusion-DPO, this module instead takes the *mean* over all latent values in float32, and uses a
large beta.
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
        loss: the mean of -log sigmoid(inside) over the pairs, as a scalar. It is ln 2 if policy and reference agree.
        per_pair: the loss of each pair.
        inside: the argument of the sigmoid in the loss. It is positive where the policy prefers the winner more than
            the reference does.
        accuracy: 1 where inside > 0, else 0.
        gradient_factor: sigmoid(-inside), which is the pair's weight (0..1) in the gradient.
        policy_winner, policy_loser, reference_winner, reference_loser: each model's mean squared velocity error on the
            winner and on the loser.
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
        beta: how strongly the policy is tied to the reference. It must be large, because the errors are means rather
            than sums. The gradient of one pair's loss is 0.5 * beta * HpoLoss.gradient_factor * grad(winner's error -
            loser's error).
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
    """Compute the HPO loss of B pairs from the policy's and the reference's errors on the winners and losers.

    Each argument holds mean squared velocity errors of shape (B,). The reference's errors may come from a cache.
    """
    reference_winner = reference_winner.detach()
    reference_loser = reference_loser.detach()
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
