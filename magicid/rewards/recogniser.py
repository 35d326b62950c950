"""A differentiable face recogniser, which runs insightface's ArcFace ONNX file in PyTorch.

insightface uses onnxruntime, which returns embeddings without gradients. Training and steering need the gradients.

Source: Deng et al., ArcFace, CVPR 2019, arXiv:1801.07698. The operators follow https://onnx.ai/onnx/operators.
"""

from __future__ import annotations

import functools
import warnings
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import onnx
import torch
from numpy.typing import ArrayLike, NDArray
from torch import Tensor
from torch.nn import functional as F

from magicid.errors import RewardError, error_message
from magicid.rewards.identity import IdentityReward

Ints = list[int] | tuple[int, ...]


class Recogniser(torch.nn.Module):
    """A differentiable PyTorch version of an insightface ArcFace recogniser, with the same embeddings.

    Args:
        recogniser: insightface's ArcFaceONNX, such as `IdentityReward.recogniser`.

    Raises:
        RewardError: the ONNX file has an unsupported operator, or its embeddings differ from onnxruntime's.
    """

    def __init__(self, recogniser: Any) -> None:
        super().__init__()
        self._side = int(recogniser.input_size[0])
        self._mean = float(recogniser.input_mean)
        self._std = float(recogniser.input_std)
        file = recogniser.model_file
        action = "use an ArcFace ResNet, such as AuraFace's"
        try:
            self._network = OnnxNetwork(file, recogniser.input_name, recogniser.output_names[0])
            difference = self._difference(recogniser)
        except RewardError:
            raise
        except Exception as error:
            raise RewardError(f"torch cannot run {file}: {error_message(error)}", action) from error
        if not difference < 0.01:
            raise RewardError(
                f"{file} gives other embeddings in torch than in onnxruntime, by {difference:.1%}", action
            )

    @classmethod
    def from_pretrained(cls, folder: str | Path, device: str | torch.device = "cpu") -> Recogniser:
        """Load the recogniser from an insightface folder. Raises RewardError if it is missing or unsupported."""
        return cls(IdentityReward.from_pretrained(folder).recogniser).to(device)

    def forward(self, pictures_NCHW: Tensor, landmarks_N52: ArrayLike) -> Tensor:
        """Return the unit embeddings, float32 (N, D), of one face in each of N images. Gradients flow to the images.

        As in insightface, a face larger than the recogniser's input is downsampled without antialiasing, so the pixels
        between the sampled positions get no gradient.

        Args:
            pictures_NCHW: RGB images with values in 0..255.
            landmarks_N52: the (x, y) pixel positions of each face's eyes, nose and mouth corners, as `IdentityReward`
                detects them.

        Raises:
            RewardError: the landmarks have the wrong shape, are not finite, or all coincide.
        """
        with torch.autocast(pictures_NCHW.device.type, enabled=False):
            return F.normalize(self.embed_crops(self.align(pictures_NCHW.float(), landmarks_N52)))

    def align(self, pictures_NCHW: Tensor, landmarks_N52: ArrayLike) -> Tensor:
        """Return one aligned face crop per image, as (N, 3, S, S), where S is the recogniser's input size.

        Parts of a crop that fall outside the image are black.
        """
        coordinates = self._source_coordinates(landmarks_N52, range(self._side))
        height, width = pictures_NCHW.shape[-2:]
        if len(coordinates) != len(pictures_NCHW):
            raise RewardError(
                f"landmarks of {len(coordinates)} faces do not fit {len(pictures_NCHW)} pictures",
                "pass five points (x, y) for one face in each picture",
            )
        grid = torch.from_numpy(((2 * coordinates + 1) / (width, height) - 1).astype(np.float32))  # Normalize to -1..1.
        return F.grid_sample(pictures_NCHW, grid.to(pictures_NCHW.device), align_corners=False)

    def region(self, landmarks_N52: ArrayLike) -> tuple[float, float, float, float]:
        """Return the box x1, y1, x2, y2, in pixels, that encloses these faces' crops. It may exceed the image."""
        corners = (0, self._side - 1)  # An affine map has its extremes there.
        coordinates = self._source_coordinates(landmarks_N52, corners).reshape(-1, 2)
        left, top = coordinates.min(0).tolist()
        right, bottom = coordinates.max(0).tolist()
        return left, top, right, bottom

    def _source_coordinates(self, landmarks_N52: ArrayLike, lines: Sequence[int]) -> NDArray[np.float64]:
        """Return the image position (x, y) of pixels in each aligned face crop, as (faces, rows, columns, 2).

        `lines` holds the indices of the crop's rows and columns to include.
        """
        from insightface.utils import face_align

        landmarks = np.asarray(landmarks_N52, dtype=np.float32)
        if landmarks.shape[1:] != (5, 2):
            raise RewardError(f"landmarks have the shape {landmarks.shape}", "pass five points (x, y) for each face")
        extent = np.ptp(landmarks, axis=1).sum(axis=1)
        if not ((extent > 0) & (extent < np.inf)).all():
            raise RewardError("landmarks are not finite, or all in one place", "leave out pictures without a face")
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", FutureWarning)  # insightface uses a deprecated scikit-image call.
            to_crop = np.stack([face_align.estimate_norm(points, self._side) for points in landmarks])
        turn = to_crop[:, None, :, :2]
        shift = to_crop[:, None, None, :, 2]
        pixels = np.stack(np.meshgrid(lines, lines), axis=-1)
        return np.asarray((pixels - shift) @ np.linalg.inv(turn).swapaxes(-1, -2))

    def embed_crops(self, crops_NCHW: Tensor) -> Tensor:
        """Return the unnormalized embeddings (N, D) of aligned faces, given as float32 RGB in 0..255."""
        return self._network((crops_NCHW - self._mean) / self._std)

    @torch.no_grad()
    def _difference(self, recogniser: Any) -> float:
        """Return the relative difference between this module's and onnxruntime's embeddings of two test images.

        A large difference reveals an ONNX operator option that this module does not support.
        """
        blocks = np.random.default_rng(0).uniform(0, 255, (2, 3, self._side // 16, self._side // 16))
        pictures = blocks.repeat(16, axis=2).repeat(16, axis=3).astype(np.float32)
        expected = np.concatenate([recogniser.forward(picture[None]) for picture in pictures])
        actual = self.embed_crops(torch.from_numpy(pictures)).numpy()
        return float(np.linalg.norm(actual - expected) / np.linalg.norm(expected))


class _Step(NamedTuple):
    run: Callable[..., Tensor]
    inputs: Sequence[str]
    output: str
    done: set[str]  # The values that no later step reads.


class OnnxNetwork(torch.nn.Module):
    """Runs an ONNX model with one input and one output in PyTorch, in float32 and with frozen weights.

    Args:
        file: an ONNX file of any opset. Old files also list their weights as inputs.
        source: the name of the input.
        result: the name of the output.

    Raises:
        RewardError: the file uses an operator that is not in `OPERATORS`.
    """

    def __init__(self, file: str | Path, source: str, result: str) -> None:
        super().__init__()
        graph = onnx.load(str(file)).graph
        constants = {"": None, **{tensor.name: _tensor(tensor) for tensor in graph.initializer}}
        steps = []
        for node in graph.node:
            if node.op_type not in OPERATORS:
                raise RewardError(
                    f"{file} has the operator {node.op_type}, which magicid cannot run in torch",
                    "use an ArcFace ResNet, such as AuraFace's, or add the operator to magicid.rewards.recogniser",
                )
            options = {option.name: onnx.helper.get_attribute_value(option) for option in node.attribute}
            run = functools.partial(OPERATORS[node.op_type], **options)
            if all(name in constants for name in node.input):
                constants[node.output[0]] = run(*(constants[name] for name in node.input))
            else:
                steps.append(_Step(run, list(node.input), node.output[0], set()))
        self._source = source
        self._result = result
        self._steps = steps
        self._weights: dict[str, str] = {}  # name in the file -> name of the buffer
        self._others: dict[str, Tensor | None] = {}  # Sizes and axes, which stay on the CPU.
        still_needed = {result}
        for step in reversed(steps):
            step.done.update(set(step.inputs) - still_needed)
            still_needed.update(step.inputs)
        for name, value in constants.items():
            if name not in still_needed:
                continue
            if value is not None and value.is_floating_point():
                self._weights[name] = f"weight_{len(self._weights)}"
                self.register_buffer(self._weights[name], value, persistent=False)
            else:
                self._others[name] = value

    def forward(self, x: Tensor) -> Tensor:
        """Run the network on a float32 input. Input and output have the batch on the first axis."""
        values = {name: getattr(self, buffer) for name, buffer in self._weights.items()}
        values |= self._others | {self._source: x}
        for step in self._steps:
            values[step.output] = step.run(*[values[name] for name in step.inputs])
            for name in step.done:
                del values[name]
        return values[self._result]


def _tensor(tensor: onnx.TensorProto) -> Tensor:
    value = torch.tensor(onnx.numpy_helper.to_array(tensor))
    return value.float() if value.is_floating_point() else value


# Options that are ignored here either have no effect at inference or are rare. If one changes the embeddings,
# `Recogniser` rejects the file.


def _conv(
    x: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    *,
    strides: Ints = (1, 1),
    pads: Ints = (0, 0, 0, 0),
    dilations: Ints = (1, 1),
    group: int = 1,
    **_: Any,
) -> Tensor:
    return F.conv2d(x, weight, bias, strides, pads[:2], dilations, group)


def _batch_norm(
    x: Tensor, scale: Tensor, bias: Tensor, mean: Tensor, variance: Tensor, *, epsilon: float = 1e-5, **_: Any
) -> Tensor:
    return F.batch_norm(x, mean, variance, scale, bias, eps=epsilon)


def _prelu(x: Tensor, slope: Tensor) -> Tensor:
    """Apply ONNX's broadcasting PReLU, using torch's faster kernel if there is one slope per channel."""
    if slope.shape[-x.ndim + 1 :] == (x.shape[1], *[1] * (x.ndim - 2)):
        return F.prelu(x, slope.flatten())
    return torch.where(x > 0, x, slope * x)


def _gemm(
    x: Tensor, weight: Tensor, bias: Tensor | float = 0, *, alpha: float = 1, beta: float = 1, transB: int = 0, **_: Any
) -> Tensor:
    return alpha * (x @ (weight.T if transB else weight)) + beta * bias


def _reshape(x: Tensor, shape: Tensor, **_: Any) -> Tensor:
    sizes = [x.shape[i] if size == 0 else size for i, size in enumerate(shape.tolist())]
    if sizes[0] == 1 and x.ndim > 1:  # The model was exported with batch size 1. One-dimensional inputs are weights.
        sizes[0] = len(x)
    return x.reshape(sizes)


def _average_pool(
    x: Tensor,
    *,
    kernel_shape: Ints,
    strides: Ints = (1, 1),
    pads: Ints = (0, 0, 0, 0),
    count_include_pad: int = 0,
    **_: Any,
) -> Tensor:
    return F.avg_pool2d(x, kernel_shape, strides, pads[:2], count_include_pad=bool(count_include_pad))


def _max_pool(x: Tensor, *, kernel_shape: Ints, strides: Ints = (1, 1), pads: Ints = (0, 0, 0, 0), **_: Any) -> Tensor:
    return F.max_pool2d(x, kernel_shape, strides, pads[:2])


OPERATORS: dict[str, Callable[..., Tensor]] = {
    "Add": torch.add,
    "AveragePool": _average_pool,
    "BatchNormalization": _batch_norm,
    "Concat": lambda *parts, axis: torch.cat(parts, axis),
    "Constant": lambda value: _tensor(value),
    "Conv": _conv,
    "Div": torch.div,
    "Dropout": lambda x, *_, **__: x,
    "Flatten": lambda x, axis=1: x.flatten(axis),
    "Gather": lambda x, index, axis=0: x[index],
    "Gemm": _gemm,
    "GlobalAveragePool": lambda x: x.mean((2, 3), keepdim=True),
    "Identity": lambda x: x,
    "MatMul": torch.matmul,
    "MaxPool": _max_pool,
    "Mul": torch.mul,
    "PRelu": _prelu,
    "Relu": torch.relu,
    "Reshape": _reshape,
    "Shape": lambda x: torch.tensor(x.shape),
    "Sigmoid": torch.sigmoid,
    "Squeeze": lambda x, axes: x.squeeze(int(axes[0])),
    "Sub": torch.sub,
    "Unsqueeze": lambda x, axes: x.unsqueeze(int(axes[0])),
}
