"""The motion reward (R_dy in the paper): the mean magnitude of RAFT's optical flow between consecutive frames.

With `rewards.definition = "person"`, camera motion and flicker are removed from each frame pair before RAFT sees it
(`steady.py`), and cuts earn nothing (`cuts.py`). The reward then measures motion relative to the background.

Jitter also earns this reward. `rewards.motion_window = 3` first averages the flow over three frame pairs, so that
jitter cancels out (see docs/reference/scoring.md). The definition "acting" also discounts flow that does not continue
from frame to frame (`continuity.py`), and counts a jump within one scene as a cut.

Source: MagicID, the dynamics reward; Teed and Deng, RAFT, ECCV 2020, arXiv:2003.12039 (torchvision's implementation).
"""

from __future__ import annotations

import functools
import itertools
import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray
from torch import Tensor, nn

from magicid.errors import RewardError
from magicid.models.download import raft_weights
from magicid.models.inspection.choice import raft_file
from magicid.rewards import flow_batch
from magicid.rewards.camera import with_shorter_side
from magicid.rewards.continuity import continuous_flow
from magicid.rewards.cuts import find_cuts, find_jumps
from magicid.rewards.frames import checked_frames
from magicid.rewards.steady import steady_pair
from magicid.schema import ACTING_DEFINITION, FRAME_DEFINITION

SHORTEST_SIDE = 128  # In pixels. RAFT's correlation pyramid has four levels, starting at 1/8 resolution.
GRID = 8
_STEADY_SIDE = 352  # In pixels. Larger frames are shrunk before they are aligned, which happens on the CPU.

Definition = Literal["frame", "person", "acting"]


@dataclass(frozen=True)
class Motion:
    """A clip's motion reward in pixels per frame, and whether it has a cut. The definition `frame` leaves that None."""

    reward: float
    has_cut: bool | None
    area: float | None = field(default=None, compare=False)  # the fraction of the frame that moves; None if still


class MotionReward:
    """Scores the amount of motion in a clip with RAFT optical flow. Create it with `from_pretrained`.

    Args:
        model: torchvision's `raft_small` or `raft_large`.
        updates: the number of RAFT's refinement steps.
        window: the number of frame pairs whose flow is averaged per pixel before taking its magnitude. A window of 1
            gives the paper's motion reward. Larger values cancel back-and-forth jitter.
        definition: `frame` counts all optical flow. `person` leaves out camera motion, flicker and cuts. `acting`
            also leaves out glitches and jumps.
    """

    def __init__(self, model: nn.Module, updates: int = 12, window: int = 1, definition: Definition = "frame") -> None:
        self.model = model.eval()
        self.updates = updates
        self.window = window
        self.definition = definition

    @classmethod
    def from_pretrained(
        cls, folder: str | Path, device: str = "cpu", window: int = 1, definition: Definition = "frame"
    ) -> MotionReward:
        """Load RAFT from a folder with `model.safetensors`, or with one .pth file from torchvision or RAFT's authors.

        A `config.json` in the folder may set `architecture` (raft_small or raft_large) and `num_flow_updates` (default
        12).

        Raises:
            RewardError: a file is missing, the architecture is unknown, or the weights do not fit the architecture.
        """
        from torchvision.models import optical_flow

        folder = Path(folder)
        action = "put the weights of raft_small or raft_large there: model.safetensors, or the published .pth file"
        try:
            file = raft_file(entry.name for entry in folder.iterdir())
            if file is None:
                raise ValueError("it holds neither model.safetensors nor one .pth file")
            state = raft_weights.read(folder / file)
            settings = folder / "config.json"
            config = json.loads(settings.read_text()) if settings.exists() else {}
            name = config.get("architecture", config.get("model")) or raft_weights.architecture(state)
            if name not in ("raft_small", "raft_large"):
                raise ValueError(f"architecture {name!r} is not raft_small or raft_large")
            model = getattr(optical_flow, name)(weights=None)
            model.load_state_dict(state)
            model.feature_encoder = _FrameFeatures(model.feature_encoder)
        except Exception as error:
            raise RewardError(f"cannot load the motion model {folder}: {error}", action) from error
        return cls(model.to(device), int(config.get("num_flow_updates", 12)), window, definition)

    def flow(self, frames: NDArray[np.uint8]) -> NDArray[np.float32]:
        """Return the optical flow between consecutive frames as float32 (F-1, 2, H, W), with x and y in input pixels.

        Frames with a shorter side below 128 px are resized up for the network, and the flow is scaled back.

        Args:
            frames: uint8 RGB (F, H, W, 3), at least two.

        Raises:
            RewardError: the frames have the wrong shape or dtype, or the network fails or returns non-finite values.
        """
        frames = checked_frames(frames, least=2)
        return self._pair_flow(frames[:-1], frames[1:]).numpy()

    def measure(self, frames: NDArray[np.uint8]) -> Motion:
        """Return the motion reward of uint8 RGB frames (F, H, W, 3), and whether they have a cut.

        The reward is the mean flow magnitude over all pixels and frame pairs. The flow is first averaged over a sliding
        window of `self.window` frame pairs. If the clip has fewer pairs, all of them are averaged.

        Raises:
            RewardError: as for `flow`.
        """
        if self.definition == FRAME_DEFINITION:
            flow = torch.from_numpy(self.flow(frames))
            has_cut = None
        else:
            frames = checked_frames(frames, least=2)
            flow, changes = self._steady_flow(frames)
            cuts = find_cuts(changes)
            flow[torch.from_numpy(cuts)] = 0
            if self.definition == ACTING_DEFINITION:
                side = min(frames.shape[1:3])
                cuts |= find_jumps(flow.numpy(), side)
                flow = torch.from_numpy(continuous_flow(flow.numpy() * ~cuts[:, None, None, None], side))
            has_cut = bool(cuts.any())
        return Motion(float(mean_length(flow[None], self.window)[0]), has_cut, _moving_area(flow))

    def score(self, frames: NDArray[np.uint8]) -> float:
        """Return only the reward of `measure`, in pixels per frame."""
        return self.measure(frames).reward

    def score_many(self, clips_NFHWC: NDArray[np.uint8], batch: int = 32) -> list[float]:
        """Return the motion reward of each of several equally sized clips. `batch` is ignored."""
        return [self.score(frames) for frames in clips_NFHWC]

    def _steady_flow(self, frames: NDArray[np.uint8]) -> tuple[Tensor, list[float]]:
        """Return the flow without camera motion and flicker, and each frame pair's mean change in grey levels.

        The flow has a thumbnail's size (F-1, 2, h, w), but its unit is the frames' pixel.
        """
        batch = _batch_size(*frames.shape[1:3])  # That of the full size, so the memory estimate is an upper bound.
        scale = max(1.0, min(frames.shape[1:3]) / _STEADY_SIDE)
        if scale > 1:
            frames = np.stack([with_shorter_side(frame, _STEADY_SIDE) for frame in frames])
        steady = functools.partial(steady_pair, both_sides=self.definition == ACTING_DEFINITION)
        flows = []
        changes = []
        for start in range(0, len(frames) - 1, batch):
            pairs = [steady(*pair) for pair in itertools.pairwise(frames[start : start + batch + 1])]
            flow = self._pair_flow(np.stack([pair.first for pair in pairs]), np.stack([pair.second for pair in pairs]))
            changed = torch.from_numpy(np.stack([pair.changed() for pair in pairs]))
            flows.append(F.interpolate(flow, size=changed.shape[1:], mode="area") * changed[:, None])
            changes += [float(pair.difference.mean()) for pair in pairs]
        return torch.cat(flows).mul_(scale), changes

    @torch.no_grad()
    def _pair_flow(self, first: NDArray[np.uint8], second: NDArray[np.uint8]) -> Tensor:
        """Return the flow (N, 2, H, W) from each frame of `first` to that of `second`, both (N, H, W, 3)."""
        height, width = first.shape[1:3]
        device = next(self.model.parameters()).device
        batch = _batch_size(height, width)
        parts = []
        try:
            for start in range(0, len(first), batch):
                images = (_network_input(frames[start : start + batch]).to(device) for frames in (first, second))
                flow = self.model(*images, num_flow_updates=self.updates)[-1]
                parts.append(_original_size(flow.float(), height, width).cpu())
        except Exception as error:
            raise RewardError(f"RAFT failed: {error}", "check the model folder and the clip") from error
        result = torch.cat(parts)
        if not np.isfinite(result.numpy()).all():
            raise RewardError("RAFT returned non-finite flow", "check the model folder")
        return result


class _FrameFeatures(nn.Module):
    """Wraps RAFT's feature encoder so that a frame shared by two consecutive pairs is encoded only once."""

    def __init__(self, encoder: nn.Module) -> None:
        super().__init__()
        self.encoder = _with_group_norm(encoder)

    def forward(self, frames: Tensor) -> Tensor:
        first, second = frames.chunk(2)
        if not torch.equal(first[1:], second[:-1]):  # The pairs were aligned, so they share no frames.
            return self.encoder(frames)  # type: ignore[no-any-return]
        features = self.encoder(torch.cat([first, second[-1:]]))
        return torch.cat([features[:-1], features[1:]])


def _with_group_norm(module: nn.Module) -> nn.Module:
    """Replace a module's weightless instance norms with equivalent group norms, which are faster on the CPU."""
    for name, child in module.named_children():
        if isinstance(child, nn.InstanceNorm2d) and not child.affine and not child.track_running_stats:
            setattr(module, name, nn.GroupNorm(child.num_features, child.num_features, child.eps, affine=False))
        else:
            _with_group_norm(child)
    return module


def mean_length(flow: Tensor, window: int) -> Tensor:
    """Return each clip's mean flow magnitude in float64, given flow of shape (clips, frame pairs, 2, H, W).

    The flow vectors are first averaged over a sliding window of `window` frame pairs, which cancels jitter.
    """
    window = min(window, flow.shape[1])
    averaged = flow.double()
    if window > 1:  # a window of 1 would copy a gigabyte of a large clip's flow for nothing
        averaged = averaged.unfold(1, window, 1).mean(-1)  # (N, T - window + 1, 2, H, W)
    return torch.linalg.norm(averaged, dim=2).flatten(1).mean(1)


def _moving_area(flow: Tensor) -> float | None:
    """Return the fraction of the frame that moves, given flow (pairs, 2, H, W), or None if there is no flow.

    This is the participation ratio of the pixels' path lengths, which needs no threshold and ignores the speed.
    """
    lengths = np.zeros(flow.shape[2:])
    for x, y in flow.numpy():
        lengths += np.hypot(x, y)
    return float(lengths.mean() ** 2 / np.square(lengths).mean()) if lengths.any() else None


def _resized(height: int, width: int) -> tuple[int, int]:
    scale = max(1.0, SHORTEST_SIDE / min(height, width))
    return round(height * scale), round(width * scale)


def _batch_size(height: int, width: int) -> int:
    """Return how many pairs of frames of this size RAFT processes at once."""
    rows, columns = (-(-side // GRID) for side in _resized(height, width))
    return flow_batch(rows * columns)


def _network_input(frames: NDArray[np.uint8]) -> Tensor:
    """Convert frames to (F, 3, h, w) in -1..1, at least 128 px per side and edge-padded to a multiple of 8."""
    images = torch.from_numpy(frames).permute(0, 3, 1, 2).float().div(127.5).sub(1)
    height, width = _resized(*frames.shape[1:3])
    if (height, width) != frames.shape[1:3]:
        images = F.interpolate(images, size=(height, width), mode="bilinear", align_corners=False)
    return F.pad(images, (0, -width % GRID, 0, -height % GRID), mode="replicate")


def _original_size(flow: Tensor, height: int, width: int) -> Tensor:
    """Convert the network's flow (N, 2, h, w) to the original frames' size (N, 2, H, W) and pixel units."""
    resized_height, resized_width = _resized(height, width)
    flow = flow[..., :resized_height, :resized_width]
    if (resized_height, resized_width) == (height, width):
        return flow
    flow = F.interpolate(flow, size=(height, width), mode="area")
    return flow / flow.new_tensor([resized_width / width, resized_height / height]).view(1, 2, 1, 1)
