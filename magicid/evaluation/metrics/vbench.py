"""Dynamic degree computed by the VBench package, as a cross-check of the implementation in `motion.py`.

VBench pins older library versions than this project uses. Its dynamic degree metric works without those versions, so
install the package without its dependencies:

    pip install --no-deps vbench==0.1.5 decord easydict

VBench uses the original RAFT implementation and reads `raft-things.pth` with `torch.load`, which loads only tensors
since torch 2.6. Source: github.com/Vchitect/VBench, vbench/dynamic_degree.py (Apache 2.0).
"""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import cv2

from magicid.errors import RewardError
from magicid.evaluation.metrics.motion import subsample_frames
from magicid.evaluation.metrics.sample import Columns, Sample
from magicid.rewards.frames import checked_frames
from magicid.utils import extras

INSTALL = extras.VBENCH


class VBenchMetrics:
    """Computes the `dynamic_degree_vbench` metric with the VBench package. Create it with `from_pretrained`.

    Args:
        model: An instance of VBench's `DynamicDegree`.
    """

    columns = ("dynamic_degree_vbench",)

    def __init__(self, model: Any) -> None:
        self._model = model

    @classmethod
    def from_pretrained(cls, weights: str | Path, device: str = "cpu") -> VBenchMetrics:
        """Load VBench's dynamic degree metric with its RAFT optical flow network.

        Args:
            weights: Path of the RAFT checkpoint `raft-things.pth`.

        Raises:
            RewardError: the package is not installed, or the file cannot be loaded.
        """
        try:
            from easydict import EasyDict
            from vbench.dynamic_degree import DynamicDegree
        except ImportError as error:
            raise RewardError(f"evaluation.vbench needs the vbench package: {error}", INSTALL) from error
        arguments = EasyDict(model=str(weights), small=False, mixed_precision=False, alternate_corr=False)
        try:
            return cls(DynamicDegree(arguments, device))
        except Exception as error:
            raise RewardError(
                f"VBench cannot load {weights}: {error}", "set evaluation.vbench to the RAFT checkpoint raft-things.pth"
            ) from error

    def measure(self, samples: Sequence[Sample]) -> list[Columns]:
        return [self._measure_clip(sample) for sample in samples]

    def _measure_clip(self, sample: Sample) -> Columns:
        frames = checked_frames(subsample_frames(sample.frames, sample.fps), least=2)
        with tempfile.TemporaryDirectory(prefix="magicid-vbench-") as folder:  # VBench reads files. PNG is lossless.
            for number, frame in enumerate(frames):
                cv2.imwrite(f"{folder}/{number:05d}.png", cv2.cvtColor(frame, cv2.COLOR_RGB2BGR))
            return {"dynamic_degree_vbench": float(self._model.infer(folder))}
