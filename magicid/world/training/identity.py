"""Trains the face world's two face recognisers with the ArcFace loss, and exports them for insightface to run.

One recogniser provides the identity reward, and the other is used only for evaluation. They differ in seed, depth,
width and training people, so an adapter is never evaluated by the network that it was optimised against.

Reference: Deng et al., ArcFace: Additive Angular Margin Loss for Deep Face Recognition, CVPR 2019, arXiv:1801.07698.
"""

from __future__ import annotations

import os
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import torch
import torch.nn.functional as F
from insightface.app import FaceAnalysis
from insightface.utils.face_align import arcface_dst
from numpy.typing import NDArray
from torch import Tensor, nn

from magicid.utils._links import glob_safe_folder
from magicid.world.training.degradation import degrade
from magicid.world.training.face_pool import FaceImages, face_images
from magicid.world.training.loop import autocast, choose_device, train_loop

CROP = 112
EMBEDDING = 128


@dataclass(frozen=True)
class Recipe:
    """The architecture and training settings of one face recogniser."""

    name: str
    seed: int
    people: int
    widths: tuple[int, int, int]
    depths: tuple[int, int, int]
    steps: int


REWARD = Recipe("identity", seed=31, people=4200, widths=(32, 64, 96), depths=(1, 2, 1), steps=1500)
METRIC = Recipe("identity_metric", seed=7331, people=4200, widths=(40, 56, 112), depths=(1, 1, 2), steps=1300)
RECIPES = {recipe.name: recipe for recipe in (REWARD, METRIC)}


class _Residual(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.body = nn.Sequential(
            nn.Conv2d(width, width, 3, 1, 1, bias=False),
            nn.BatchNorm2d(width),
            nn.ReLU(inplace=True),
            nn.Conv2d(width, width, 3, 1, 1, bias=False),
            nn.BatchNorm2d(width),
        )

    def forward(self, x: Tensor) -> Tensor:
        return F.relu(x + self.body(x))


class Recogniser(nn.Module):
    """Maps aligned RGB face crops (B, 3, 112, 112) in -1..1 to unnormalized embeddings (B, 128)."""

    def __init__(self, widths: tuple[int, int, int], depths: tuple[int, int, int]) -> None:
        super().__init__()
        layers: list[nn.Module] = []
        inputs = 3
        for index, (width, depth) in enumerate(zip(widths, depths)):
            # The crops are upscaled from heads of about 26 pixels, so the first layer can use a stride of 4.
            kernel, stride = (7, 4) if index == 0 else (3, 2)
            first = nn.Conv2d(inputs, width, kernel, stride, kernel // 2, bias=False)
            layers += [first, nn.BatchNorm2d(width), nn.ReLU(inplace=True)]
            layers += [_Residual(width) for _ in range(depth)]
            inputs = width
        self.trunk = nn.Sequential(*layers)
        self.gather = nn.Sequential(
            nn.Conv2d(inputs, inputs, CROP // 16, groups=inputs, bias=False), nn.BatchNorm2d(inputs), nn.Flatten()
        )
        self.project = nn.Sequential(nn.Linear(inputs, EMBEDDING, bias=False), nn.BatchNorm1d(EMBEDDING))

    def forward(self, crops: Tensor) -> Tensor:
        return self.project(self.gather(self.trunk(crops)))


class ArcFaceHead(nn.Module):
    """Computes the ArcFace loss: cross entropy against learned class centres, with an additive angular margin."""

    def __init__(self, people: int, scale: float = 24.0) -> None:
        super().__init__()
        self.centres = nn.Parameter(torch.randn(people, EMBEDDING) * 0.05)
        self.scale = scale

    def forward(self, embeddings: Tensor, people: Tensor, margin: float) -> Tensor:
        cosine = F.normalize(embeddings.float()) @ F.normalize(self.centres.float()).T
        target_cosine = cosine.gather(1, people[:, None]).clamp(-1 + 1e-6, 1 - 1e-6)
        with_margin = torch.cos(target_cosine.acos() + margin)
        # Beyond pi - margin the cosine would rise again, so a linear penalty is used, as in the original code.
        with_margin = torch.where(
            target_cosine > np.cos(np.pi - margin), with_margin, target_cosine - np.sin(np.pi - margin) * margin
        )
        return F.cross_entropy(self.scale * cosine.scatter(1, people[:, None], with_margin), people)


def similarity(landmarks: NDArray[np.float32]) -> NDArray[np.float64]:
    """Fit least-squares similarity transforms (N, 2, 3) from landmarks (N, 5, 2) to ArcFace's 112-pixel template.

    This is a batched equivalent of insightface's `estimate_norm` (Umeyama 1991).
    """
    source = landmarks.astype(np.float64)
    source_mean = source.mean(1, keepdims=True)
    target_mean = arcface_dst.mean(0, keepdims=True)[None]
    s = source - source_mean
    t = arcface_dst[None] - target_mean
    power = np.maximum((s**2).sum((1, 2)), 1e-6)
    a = (s * t).sum((1, 2)) / power
    b = (s[..., 0] * t[..., 1] - s[..., 1] * t[..., 0]).sum(1) / power
    linear = np.stack([np.stack([a, -b], -1), np.stack([b, a], -1)], 1)
    shift = target_mean[:, 0] - np.einsum("nij,nj->ni", linear, source_mean[:, 0])
    return np.concatenate([linear, shift[..., None]], 2)


def jitter(landmarks: NDArray[np.float32], rng: np.random.Generator) -> NDArray[np.float32]:
    """Simulate detector error on landmarks (N, 5, 2) with per-point noise and a random shift and zoom per face."""
    eye_distance = np.linalg.norm(landmarks[:, 0] - landmarks[:, 1], axis=-1).clip(2)[:, None, None]
    face_count = len(landmarks)
    point_noise = rng.normal(0, 0.04, landmarks.shape)
    face_shift = rng.normal(0, 0.05, (face_count, 1, 2))
    centre = landmarks.mean(1, keepdims=True)
    zoom = np.exp(rng.normal(0, 0.04, (face_count, 1, 1)))
    return (centre + (landmarks - centre) * zoom + (point_noise + face_shift) * eye_distance).astype(np.float32)


def aligned_crops(images: list[NDArray[np.uint8]], landmarks: NDArray[np.float32]) -> Tensor:
    """Return aligned face crops (N, 3, 112, 112) in -1..1, computed in the same way as insightface's `norm_crop`."""
    crops = np.stack(
        [
            cv2.warpAffine(image, matrix, (CROP, CROP), borderValue=0.0)
            for image, matrix in zip(images, similarity(landmarks))
        ]
    )
    return torch.from_numpy(crops).permute(0, 3, 1, 2).float().sub(127.5).div(127.5)


def training_crops(pool: FaceImages, batch: int, rng: np.random.Generator) -> tuple[Tensor, Tensor]:
    """Sample face crops (B, 3, 112, 112) and their person indices (B,).

    60% of the crops come from clip frames and 40% from photos. Most crops get random blur, noise or colour shifts.
    """
    images: list[NDArray[np.uint8]] = []
    landmarks = []
    people = []
    for source, share in ((pool.frames, 0.6), (pool.photos, 0.4)):
        rows = rng.integers(0, len(source.images), round(batch * share))
        images += list(degrade(source.images[rows], rng, amount=0.8))
        landmarks.append(source.landmarks[rows])
        people.append(source.people[rows])
    crops = aligned_crops(images, jitter(np.concatenate(landmarks), rng))
    return crops, torch.from_numpy(np.concatenate(people)).long()


def export(model: Recogniser, path: Path) -> None:
    """Export the recogniser as an ONNX file (opset 17).

    The graph contains no input normalization, so insightface's ArcFaceONNX class scales the pixels to -1..1 itself.
    """
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    torch.onnx.export(
        model.eval().cpu(),
        (torch.zeros(1, 3, CROP, CROP),),
        str(temporary),
        dynamo=False,
        opset_version=17,
        input_names=["input"],
        output_names=["embedding"],
        dynamic_axes={"input": {0: "faces"}, "embedding": {0: "faces"}},
    )
    temporary.replace(path)


def embed_pictures(analysis: FaceAnalysis, images: NDArray[np.uint8]) -> NDArray[np.float32]:
    """Return the unit-length embedding (N, 128) of the largest face in each RGB image (N, H, W, 3).

    The row of an image without a detected face is NaN.
    """
    rows = np.full((len(images), EMBEDDING), np.nan, dtype=np.float32)
    for row, image in zip(rows, images):
        faces = analysis.get(np.ascontiguousarray(image[..., ::-1]), max_num=1)
        if faces:
            row[:] = faces[0].normed_embedding
    return rows


def pair_scores(
    embeddings: NDArray[np.float32], people: NDArray[np.int64], seed: int, pairs: int = 4000
) -> tuple[NDArray[np.float32], NDArray[np.float32]]:
    """Sample random pairs of face embeddings and return two arrays of their cosine similarities.

    The first array is for pairs that show the same person, and the second for pairs that show different people. Each
    has at most `pairs` entries. Embeddings that contain NaN are skipped.
    """
    rng = np.random.default_rng(seed)
    detected = ~np.isnan(embeddings).any(1)
    embeddings = embeddings[detected]
    people = people[detected]
    first, second = rng.integers(0, len(people), (2, 40 * pairs))
    cosine = (embeddings[first] * embeddings[second]).sum(1)
    same = (people[first] == people[second]) & (first != second)
    return cosine[same][:pairs], cosine[people[first] != people[second]][:pairs]


def best_threshold(same: NDArray[np.float32], different: NDArray[np.float32]) -> float:
    """Return the cosine threshold that maximizes balanced accuracy on same-person and different-person pairs."""
    grid = np.linspace(-0.2, 0.95, 231)
    accuracy = [(same > g).mean() + (different <= g).mean() for g in grid]
    return float(np.mean(grid[np.flatnonzero(np.isclose(accuracy, np.max(accuracy)))]))


def verification(same: NDArray[np.float32], different: NDArray[np.float32], threshold: float) -> float:
    """Return the balanced accuracy of treating a cosine similarity above ``threshold`` as the same person."""
    return float(((same > threshold).mean() + (different <= threshold).mean()) / 2)


def measure(folder: Path, people: int = 150, seed: int = 920_000) -> dict[str, float]:
    """Evaluate face verification on unseen people with insightface's FaceAnalysis, including the detector.

    The threshold is chosen on one group of ``people`` people and tested on a second group of the same size. The
    compared images are 96-pixel photos and 48-pixel frames from two clips per person. The result has these keys:

    - `verification`: the balanced accuracy on the second group.
    - `threshold`: the chosen cosine similarity threshold.
    - `same`, `same_std`: the mean and standard deviation of the similarity between images of the same person.
    - `different`, `different_std`: the corresponding values for images of different people.
    - `found`: the fraction of images with a detected face.
    """
    analysis = FaceAnalysis(name=glob_safe_folder(folder), providers=["CPUExecutionProvider"])
    analysis.prepare(-1, det_size=(128, 128))
    scores = []
    detection_rate = 1.0
    for split in (0, 1):
        pool = face_images(people, seed + split, clips=2, frames_per_clip=3, photos=3)
        embeddings = np.concatenate([embed_pictures(analysis, s.images) for s in (pool.frames, pool.photos)])
        person_indices = np.concatenate([pool.frames.people, pool.photos.people])
        scores.append(pair_scores(embeddings, person_indices, seed + split))
        detection_rate = float(1 - np.isnan(embeddings).any(1).mean())
    threshold = best_threshold(*scores[0])
    same, different = scores[1]
    return {
        "verification": verification(same, different, threshold),
        "threshold": threshold,
        "same": float(same.mean()),
        "same_std": float(same.std()),
        "different": float(different.mean()),
        "different_std": float(different.std()),
        "found": detection_rate,
    }


def _train(recipe: Recipe, out: Path, work: Path, device: str, steps: int) -> dict[str, Any]:
    torch_device = choose_device(device)
    torch.manual_seed(recipe.seed)
    model = Recogniser(recipe.widths, recipe.depths)
    modules = nn.ModuleDict({"model": model, "head": ArcFaceHead(recipe.people)})
    # torch's annotations of `to` omit `memory_format`.
    modules.to(torch_device, memory_format=torch.channels_last)  # type: ignore[call-overload]
    pool = face_images(recipe.people, recipe.seed, clips=1, frames_per_clip=8, photos=3)

    def step_function(step: int, rng: np.random.Generator) -> dict[str, Tensor]:
        crops, people = training_crops(pool, 128, rng)
        with autocast(torch_device):
            embeddings = model(crops.to(torch_device, memory_format=torch.channels_last))
        margin = 0.35 * min(1.0, max(0.0, step / steps - 0.2) / 0.3)
        loss = modules["head"](embeddings, people.to(torch_device), margin)
        return {"loss": loss}

    optimizer = torch.optim.AdamW(
        [
            {"params": model.parameters(), "lr": 2e-3, "weight_decay": 0.02},
            {"params": modules["head"].parameters(), "lr": 6e-3, "weight_decay": 0.0},
        ]
    )
    train_loop(
        recipe.name,
        modules,
        optimizer,
        step_function,
        steps=steps,
        folder=work,
        seed=recipe.seed,
        average=0.99,
        clip_norm=5.0,
    )
    export(model, out / "recognizer.onnx")
    return measure(out)


def train(out: Path, work: Path, device: str = "auto", steps: int | None = None) -> dict[str, Any]:
    """Train the face recogniser that provides the identity reward, and return its evaluation metrics.

    The network is written to ``out/recognizer.onnx``, and ``out`` must already contain the face detector. A batch has
    128 face crops. See `magicid.world.build.Train` for the arguments.
    """
    steps = REWARD.steps if steps is None else steps
    return _train(REWARD, out, work, device, steps)


def train_metric(out: Path, work: Path, device: str = "auto", steps: int | None = None) -> dict[str, Any]:
    """Train the face recogniser that is used only for evaluation, save it to ``out`` and return its metrics.

    The face detector is copied into ``out`` from the sibling folder ``identity``.
    """
    steps = METRIC.steps if steps is None else steps
    out.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(out.parent / "identity" / "detector.onnx", out / "detector.onnx")
    return _train(METRIC, out, work, device, steps)
