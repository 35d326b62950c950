"""The PyTorch recogniser reproduces insightface's embeddings and provides their gradients.

`Recogniser` runs a face recognition model's ONNX graph with torch operators. The face world is the project's set of
rendered cartoon people, and `world:identity` names its bundled face models.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
import onnx
import onnxruntime
import pytest
import torch
from insightface.utils import face_align
from onnx import TensorProto, helper, numpy_helper

from magicid.errors import RewardError
from magicid.models.locations import resolve
from magicid.rewards.identity import IdentityReward
from magicid.rewards.recogniser import OPERATORS, Recogniser
from magicid.world.people import sample_people
from magicid.world.renderer import render_clips, render_photos
from tests import real_faces
from tests.rewards.folders import identity_folder

pytestmark = pytest.mark.filterwarnings("ignore:.*estimate.*is deprecated:FutureWarning")  # From insightface.


class Network:
    """Builds an ONNX file with random weights, one node at a time."""

    def __init__(self) -> None:
        self.nodes = []
        self.weights = {}
        self.random = np.random.default_rng(0)

    def add(self, operator: str, *inputs: str | np.ndarray, **options) -> str:
        names = []
        for value in inputs:
            names.append(value if isinstance(value, str) else f"weight.{len(self.weights)}")
            if not isinstance(value, str):
                self.weights[names[-1]] = value
        self.nodes.append(helper.make_node(operator, names, [f"value.{len(self.nodes)}"], **options))
        return self.nodes[-1].output[0]

    def normal(self, *shape: int, scale: float = 1.0) -> np.ndarray:
        return self.random.standard_normal(shape, dtype=np.float32) * np.float32(scale)

    def conv(self, x: str, out_channels: int, in_channels: int, side: int = 3, gain: float = 1.0, **options) -> str:
        options = {"kernel_shape": [side] * 2, "pads": [side // 2] * 4, "strides": [1, 1]} | options
        return self.add(
            "Conv",
            x,
            self.normal(out_channels, in_channels, side, side, scale=gain / side / in_channels**0.5),
            self.normal(out_channels),
            **options,
        )

    def batch_norm(self, x: str, channels: int) -> str:
        variance = self.random.uniform(0.5, 1.5, channels).astype(np.float32)
        moments = [1 + self.normal(channels, scale=0.1), *self.normal(2, channels, scale=0.1), variance]
        return self.add("BatchNormalization", x, *moments, epsilon=2e-5, momentum=0.9)

    def save(self, path: Path, length: int | str, batch: int | str = "None") -> Path:
        """Save the network. As in old exports, the weights are also listed as inputs."""
        tensors = [numpy_helper.from_array(value, name) for name, value in self.weights.items()]
        graph = helper.make_graph(
            self.nodes,
            "network",
            [
                helper.make_tensor_value_info("data", TensorProto.FLOAT, [batch, 3, 112, 112]),
                *(helper.make_tensor_value_info(tensor.name, tensor.data_type, tensor.dims) for tensor in tensors),
            ],
            [helper.make_tensor_value_info(self.nodes[-1].output[0], TensorProto.FLOAT, [batch, length])],
            tensors,
        )
        onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 8)], ir_version=3), str(path))
        return path


def resnet_100(path: Path, width: int) -> Path:
    """Write a ResNet-100 with antelopev2's layout. The published model has `width` 64."""
    network = Network()
    in_channels = width
    x = network.add("PRelu", network.conv("data", width, 3), network.normal(width, 1, 1, scale=0.25))
    for stage, blocks in enumerate([3, 13, 30, 3]):
        for block in range(blocks):
            out_channels = width << stage
            stride = {"strides": [1 + (block == 0)] * 2}
            inner = network.conv(network.batch_norm(x, in_channels), out_channels, in_channels)
            inner = network.add("PRelu", inner, network.normal(out_channels, 1, 1, scale=0.25))
            inner = network.conv(inner, out_channels, out_channels, gain=0.2, **stride)
            x = network.add(
                "Add", inner, network.conv(x, out_channels, in_channels, side=1, **stride) if block == 0 else x
            )
            in_channels = out_channels
    x = network.add("Flatten", network.add("Dropout", network.batch_norm(x, in_channels)), axis=1)
    weight = network.normal(8 * width, 49 * in_channels, scale=(49 * in_channels) ** -0.5)
    x = network.add("Gemm", x, weight, network.normal(8 * width), alpha=1.0, beta=1.0, transB=1)
    network.batch_norm(x, 8 * width)
    return network.save(path, 8 * width)


def by_onnxruntime(file: Path, crops: torch.Tensor) -> np.ndarray:
    session = onnxruntime.InferenceSession(str(file), providers=["CPUExecutionProvider"])
    return np.concatenate([session.run(None, {"data": (crop[None].numpy() - 127.5) / 127.5})[0] for crop in crops])


def noise(faces: int) -> torch.Tensor:
    return 255 * torch.rand(faces, 3, 112, 112, generator=torch.Generator().manual_seed(1))


def as_torch(pictures: np.ndarray) -> torch.Tensor:
    return torch.tensor(pictures).movedim(-1, 1)


def assert_agree(recogniser: Recogniser, faces: IdentityReward, picture: np.ndarray) -> np.ndarray:
    """Assert that the recogniser agrees with insightface on an image's largest face, and return its embedding.

    insightface rounds the aligned face to integer pixel values. Given the same crop, the embeddings are equal.
    """
    landmarks = faces.detect(picture)[0].landmarks
    rounded = face_align.norm_crop(picture, landmarks, 112)
    aligned = recogniser.align(as_torch(picture[None]).float(), landmarks[None])
    np.testing.assert_allclose(aligned[0].movedim(0, -1), rounded, atol=0.6)
    raw = recogniser.embed_crops(as_torch(rounded[None]).float())
    expected = faces.recogniser.get_feat(np.ascontiguousarray(rounded[..., ::-1]))
    np.testing.assert_allclose(raw, expected, atol=1e-5 * np.linalg.norm(expected))
    embedding = recogniser(as_torch(picture[None]), landmarks[None])[0].numpy()
    assert embedding @ faces.embed(picture[None])[0] > 0.9998
    return embedding


@pytest.fixture(scope="module")
def world() -> tuple[Recogniser, IdentityReward]:
    folder = resolve("world:identity")
    return Recogniser.from_pretrained(folder), IdentityReward.from_pretrained(folder, detection_size=128)


def test_people_of_the_face_world_have_insightfaces_embeddings(world) -> None:
    recogniser, faces = world
    people = sample_people(2, seed=970_001)
    clips = render_clips(people, np.arange(2), np.arange(2), np.arange(2))
    for picture in [*(render_photos(person, 1, 5)[0] for person in people), *clips.frames[:, 0]]:
        assert_agree(recogniser, faces, picture)


def test_real_people_are_distinguished(tmp_path) -> None:
    folder = real_faces.identity_folder(tmp_path / "real")
    recogniser = Recogniser.from_pretrained(folder)
    faces = IdentityReward.from_pretrained(folder)
    a1, a2, b1 = (assert_agree(recogniser, faces, real_faces.photo(name)) for name in ("a1", "a2", "b1"))
    assert a1 @ a2 > 0.55
    assert max(a1 @ b1, a2 @ b1) < 0.35


@pytest.mark.parametrize("width", [8, pytest.param(64, marks=pytest.mark.soak)])
def test_a_resnet_100_as_antelopev2_publishes_it(tmp_path, width: int) -> None:
    file = resnet_100(identity_folder(tmp_path / "antelopev2") / "recognizer.onnx", width)
    recogniser = Recogniser.from_pretrained(file.parent)
    crops = noise(1)
    expected = by_onnxruntime(file, crops)
    np.testing.assert_allclose(recogniser.embed_crops(crops), expected, atol=1e-5 * np.linalg.norm(expected))


def view(network: Network, x: str) -> str:
    """Add the nodes that torch exports for `x.view(len(x), -1)`."""
    length = network.add("Gather", network.add("Shape", x), np.int64(0), axis=0)
    shape = network.add("Concat", network.add("Unsqueeze", length, axes=[0]), np.int64([-1]), axis=0)
    return network.add("Reshape", x, shape)


FLAT = {
    "view": (view, "None"),
    "one face at a time": (lambda network, x: network.add("Reshape", x, np.int64([1, -1])), 1),
}


@pytest.mark.parametrize("flat", FLAT)
def test_every_operator_matches_onnxruntime(tmp_path, flat: str) -> None:
    network = Network()
    (flatten, batch) = FLAT[flat]
    x = network.add("Mul", network.add("Sub", "data", np.float32(0.1), name="Sub"), np.float32(0.9), name="Mul")
    x = network.conv(x, 8, 3, strides=[2, 2], dilations=[2, 2], pads=[2] * 4)
    slopes = network.add("Reshape", network.normal(8), np.int64([1, 8, 1, 1]))  # as MXNet exports them
    x = network.add("PRelu", x, slopes)
    x = network.add("MaxPool", x, kernel_shape=[3, 3], strides=[2, 2], pads=[1] * 4)
    x = network.add("Add", x, network.conv(x, 8, 1, group=8))
    gate = network.conv(network.add("GlobalAveragePool", x), 8, 8, side=1)
    x = network.add("Mul", x, network.add("Sigmoid", gate))
    x = network.add("AveragePool", x, kernel_shape=[3, 3], strides=[4, 4], pads=[1] * 4)
    x = network.add("Div", network.add("PRelu", x, np.float32([0.3])), np.float32(2))
    x = flatten(network, network.add("Dropout", network.add("Identity", x)))
    x = network.add("Relu", network.add("MatMul", x, network.normal(8 * 49, 16)))
    x = network.add("Gemm", x, network.normal(16, 12), network.normal(12), alpha=0.5, beta=2.0)
    x = network.batch_norm(network.add("Unsqueeze", x, axes=[2]), 12)
    constant = helper.make_node("Constant", [], ["one"], value=numpy_helper.from_array(np.float32(1)))
    network.nodes.insert(0, constant)
    network.add("Add", network.add("Squeeze", x, axes=[2]), "one")
    used = {node.op_type for node in network.nodes}
    assert OPERATORS.keys() - used <= {"Flatten", "Gather", "Shape", "Concat"}
    file = network.save(identity_folder(tmp_path / "faces") / "recognizer.onnx", 12, batch)
    recogniser = Recogniser.from_pretrained(file.parent)
    crops = noise(3)
    session = onnxruntime.InferenceSession(str(file), providers=["CPUExecutionProvider"])
    expected = np.concatenate([session.run(None, {"data": crop[None].numpy()})[0] for crop in crops])
    # Float32 rounding alone reaches 1.1e-5 of the largest value on some CPUs.
    np.testing.assert_allclose(recogniser.embed_crops(crops), expected, atol=5e-5 * np.abs(expected).max())


def test_gradient_ascent_makes_images_resemble_a_person(world) -> None:
    recogniser, faces = world
    people = sample_people(3, seed=970_001)
    photos = [render_photos(person, 1, 5)[0] for person in people]
    landmarks = np.stack([faces.detect(photo)[0].landmarks for photo in photos])
    target = recogniser(as_torch(photos[0][None]), landmarks[:1])[0]
    pictures = as_torch(np.stack(photos[1:])).float().requires_grad_()

    def resemblance(images: torch.Tensor) -> torch.Tensor:
        return recogniser(images, landmarks[1:]) @ target

    before = resemblance(pictures)
    (gradient,) = torch.autograd.grad(before.sum(), pictures)
    direction = gradient / gradient.norm()
    with torch.no_grad():
        slope = (resemblance(pictures + direction) - resemblance(pictures - direction)).sum() / 2
    assert slope.item() == pytest.approx(gradient.norm().item(), rel=0.02)
    for _ in range(5):
        (gradient,) = torch.autograd.grad(resemblance(pictures).sum(), pictures)
        length = gradient.flatten(1).norm(dim=1)[:, None, None, None]
        pictures = (pictures + 100 * gradient / length).clamp(0, 255).detach().requires_grad_()
    assert (resemblance(pictures) > before + 0.3).all()
    assert not [*recogniser.parameters()]


def test_autocast_does_not_change_the_embeddings(world) -> None:
    recogniser, faces = world
    photo = render_photos(sample_people(1, seed=970_001)[0], 1, 5)
    landmarks = faces.detect(photo[0])[0].landmarks[None]
    expected = recogniser(as_torch(photo), landmarks)
    with torch.autocast("cpu", torch.bfloat16):
        actual = recogniser.train()(as_torch(photo).bfloat16(), landmarks)
    assert actual.dtype == torch.float32
    torch.testing.assert_close(actual, expected)


@pytest.mark.parametrize(
    ("operator", "options", "problem"),
    [
        ("Softplus", {}, "the operator Softplus"),
        ("MaxPool", {"kernel_shape": [2, 2], "pads": [1, 1, 0, 0], "strides": [2, 2]}, "torch cannot run"),
        ("Relu", {}, "other embeddings in torch"),
    ],
)
def test_models_that_torch_cannot_reproduce_are_rejected(tmp_path, monkeypatch, operator, options, problem) -> None:
    monkeypatch.setitem(OPERATORS, "Relu", torch.sigmoid)
    network = Network()
    network.add("Flatten", network.add(operator, network.conv("data", 4, 3), **options))
    file = network.save(identity_folder(tmp_path / "faces") / "recognizer.onnx", "length")
    with pytest.raises(RewardError, match=problem) as caught:
        Recogniser.from_pretrained(file.parent)
    assert str(file) in str(caught.value)


def test_a_folder_without_a_recogniser_is_rejected(tmp_path) -> None:
    folder = identity_folder(tmp_path / "faces")
    (folder / "recognizer.onnx").unlink()
    with pytest.raises(RewardError, match="holds no face recogniser"):
        Recogniser.from_pretrained(folder)


@pytest.mark.parametrize("landmarks", [np.zeros((1, 5, 2)), np.full((1, 5, 2), np.nan), np.ones((2, 5, 2))])
def test_invalid_landmarks_are_rejected(world, landmarks) -> None:
    with pytest.raises(RewardError, match="landmarks"):
        world[0](torch.zeros(1, 3, 64, 64), landmarks)
