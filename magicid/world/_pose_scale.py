"""The mean and the spread with which the head-pose network's outputs are standardized."""

from __future__ import annotations

import torch

# The targets' means and standard deviations in rendered clips, which give the raw outputs a similar scale.
MEAN = torch.tensor([0.5, 0.48, 0.0, 0.0, 0.0, 0.0])
SPREAD = torch.tensor([0.08, 0.06, 0.4, 0.3, 0.15, 0.12])
