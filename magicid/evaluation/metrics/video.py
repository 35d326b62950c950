"""Fréchet video distance (FVD) between a set of clips and a set of reference clips.

As in Unterthiner et al., FVD, 2019, the features are the 400 outputs of I3D trained on Kinetics-400, and a clip needs
at least 10 frames. I3D is loaded from the commonly used TorchScript file. For the synthetic face world, the features
come from its action classifier instead. Each clip's features are saved with its other metrics, so any two sets of clips
can be compared later.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
import torch
from numpy.typing import NDArray

from magicid.errors import RewardError
from magicid.evaluation.metrics.sample import Columns, Sample, run_in_batches

if TYPE_CHECKING:
    from magicid.world.classifier import ActionPlaceClassifier

LEAST_FRAMES = 10
LEAST_CLIPS = 256
_BATCH = 16


class VideoEmbedder(Protocol):
    """A network that computes one feature vector per clip."""

    def clips(self, frames: NDArray[np.uint8]) -> NDArray[np.float32]:
        """Return one feature vector for each of B clips (B, F, H, W, 3), as an array of shape (B, feature size)."""


class VideoMetrics:
    """Computes `video_features`, the input of the Fréchet video distance."""

    columns = ("video_features",)

    def __init__(self, embedder: VideoEmbedder) -> None:
        self.embedder = embedder

    def measure(self, samples: Sequence[Sample]) -> list[Columns]:
        return run_in_batches(self._columns, samples)

    def _columns(self, frames: NDArray[np.uint8]) -> list[Columns]:
        if frames.shape[1] < LEAST_FRAMES:
            return [{"error": f"video_features: fewer than {LEAST_FRAMES} frames"} for _ in frames]
        return [{"video_features": features.tolist()} for features in self.embedder.clips(frames)]


class I3DEmbedder:
    """Embeds clips with a TorchScript I3D model, usually the file `i3d_torchscript.pt`."""

    def __init__(self, model: Any, device: str = "cpu") -> None:
        self.model = model
        self.device = device

    @classmethod
    def from_pretrained(cls, folder: str | Path, device: str = "cpu") -> I3DEmbedder:
        """Load the only `.pt` file in a folder. TorchScript files contain code, so use one from a trusted source.

        Raises:
            RewardError: The folder does not have exactly one `.pt` file, or the file cannot be loaded.
        """
        files = sorted(Path(folder).glob("*.pt"))
        action = "put only i3d_torchscript.pt, the feature extractor of the common FVD code, into that folder"
        if len(files) != 1:
            raise RewardError(f"{folder} holds {len(files)} .pt files, not one", action)
        if not hasattr(torch.jit, "load"):
            raise RewardError(
                f"torch {torch.__version__} can no longer load TorchScript files, such as {files[0]}",
                "install the locked torch (docs/install.md), or leave evaluation.video empty",
            )
        try:
            return cls(torch.jit.load(str(files[0]), map_location=device).eval(), device)
        except Exception as error:
            raise RewardError(f"cannot load I3D from {files[0]}: {error}", action) from error

    @torch.no_grad()
    def clips(self, frames: NDArray[np.uint8]) -> NDArray[np.float32]:
        parts = []
        for start in range(0, len(frames), _BATCH):
            part = torch.from_numpy(frames[start : start + _BATCH]).permute(0, 4, 1, 2, 3).float().to(self.device)
            features = self.model(part, rescale=True, resize=True, return_features=True)
            parts.append(features.float().flatten(1).cpu().numpy())
        return np.concatenate(parts)


class ClassifierVideoEmbedder:
    """Embeds clips with the action classifier of the synthetic face world, as a substitute for I3D.

    The embedding is the classifier's last feature map, averaged over space and time.
    """

    def __init__(self, classifier: ActionPlaceClassifier) -> None:
        self.classifier = classifier

    @torch.no_grad()
    def clips(self, frames: NDArray[np.uint8]) -> NDArray[np.float32]:
        from magicid.world.classifier import to_input

        self.classifier.eval()
        device = next(self.classifier.parameters()).device
        parts = [
            self.classifier.trunk(to_input(frames[start : start + _BATCH]).to(device)).float().mean((2, 3, 4)).cpu()
            for start in range(0, len(frames), _BATCH)
        ]
        return torch.cat(parts).numpy()


def frechet_distance(features: NDArray[Any], reference: NDArray[Any]) -> float:
    """Return the Fréchet distance between two sets of clip features, each of shape (clips, feature size).

    The distance is |m1 - m2|^2 + tr(C1 + C2 - 2 (C1 C2)^(1/2)), where m and C are a set's mean and covariance.

    The estimate is biased upwards if a set has fewer than 256 clips, and the function warns in that case.

    Raises:
        ValueError: The shapes are incompatible, or a set has fewer than two clips.
    """
    first = np.asarray(features, dtype=np.float64)
    second = np.asarray(reference, dtype=np.float64)
    if first.ndim != 2 or second.ndim != 2 or first.shape[1] != second.shape[1]:
        raise ValueError(f"features of shapes {first.shape} and {second.shape} cannot be compared")
    if min(len(first), len(second)) < 2:
        raise ValueError("a Fréchet distance needs at least two clips on each side")
    if min(len(first), len(second)) < LEAST_CLIPS:
        warnings.warn(
            f"a Fréchet distance from {len(first)} and {len(second)} clips is biased; use {LEAST_CLIPS} or more",
            stacklevel=2,
        )
    first_cov = np.cov(first, rowvar=False)
    second_cov = np.cov(second, rowvar=False)
    first_cov = np.atleast_2d(first_cov)
    second_cov = np.atleast_2d(second_cov)
    # tr (C1 C2)^(1/2) is the sum of the square roots of the eigenvalues of C1^(1/2) C2 C1^(1/2), which is symmetric.
    values, vectors = np.linalg.eigh(first_cov)
    root = (vectors * np.sqrt(np.clip(values, 0, None))) @ vectors.T
    cross = np.sqrt(np.clip(np.linalg.eigvalsh(root @ second_cov @ root), 0, None)).sum()
    offset = float(((first.mean(0) - second.mean(0)) ** 2).sum())
    return offset + float(np.trace(first_cov) + np.trace(second_cov) - 2 * cross)
