"""Trains the face world's face detector, a tiny network with the same outputs as insightface's SCRFD detector.

The layout follows insightface's model_zoo/scrfd.py. There are nine outputs: scores, boxes and five keypoints for each
of the strides 8, 16 and 32, with two anchors per grid cell. A box is encoded as the distances from the anchor point
(column * stride, row * stride) to its four sides, and keypoints as offsets from that point. Both are in units of the
stride. insightface's SCRFD class resizes every image to 128 x 128.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import torch
import torch.nn.functional as F
from insightface.model_zoo import model_zoo
from numpy.typing import NDArray
from torch import Tensor, nn

from magicid.world.networks import conv
from magicid.world.training.degradation import degrade
from magicid.world.training.face_pool import FacePictures, picture_pool
from magicid.world.training.loop import autocast, choose_device, train_loop

STRIDES = (8, 16, 32)
# The range of face sizes that each stride detects, as the square root of the box area in canvas pixels. The ranges
# overlap.
SIZE_RANGES = ((0.0, 36.0), (26.0, 100.0), (74.0, 1e9))
CANVAS = 128
STEPS = 2400


class FaceDetector(nn.Module):
    """A single-stage face detector that returns one raw output (B, 2, 15, H / s, W / s) per stride s of 8, 16 and 32.

    The input images (B, 3, H, W) are normalized as `(pixel - 127.5) / 128`. Each grid cell has 2 anchors with 15 values
    each: a score, four box distances and ten keypoint offsets.
    """

    def __init__(self, width: int = 48) -> None:
        super().__init__()
        self.stem = nn.Sequential(conv(3, 16, 2), conv(16, 32, 2), conv(32, width, 2), conv(width, width))
        self.down16 = nn.Sequential(conv(width, width, 2), conv(width, width))
        self.down32 = nn.Sequential(conv(width, width, 2), conv(width, width))
        output = nn.Conv2d(width, 2 * 15, 1)
        with torch.no_grad():
            output.get_parameter("bias").view(2, 15)[:, 0] = -4.0  # Few anchors contain a face.
        self.head = nn.Sequential(conv(width, width), output)
        self.scales = nn.Parameter(torch.ones(3))

    def forward(self, pictures: Tensor) -> list[Tensor]:
        c8 = self.stem(pictures)
        c16 = self.down16(c8)
        c32 = self.down32(c16)
        p16 = c16 + F.interpolate(c32, scale_factor=2.0, mode="nearest")
        p8 = c8 + F.interpolate(p16, scale_factor=2.0, mode="nearest")
        return [self.head(p).unflatten(1, (2, 15)) for p in (p8, p16, c32)]

    def decode(self, raw: Tensor, level: int) -> tuple[Tensor, Tensor, Tensor]:
        """Split a raw output into score logits (B, N, 1), box distances (B, N, 4) and keypoint offsets (B, N, 10).

        `level` is the index of the output's stride in STRIDES. N is the number of anchors: rows * columns * 2.
        """
        flat = raw.permute(0, 3, 4, 1, 2).flatten(1, 3)
        scale = self.scales[level]
        return flat[..., :1], F.softplus(flat[..., 1:5]) * scale, flat[..., 5:] * scale


class ScrfdLayout(nn.Module):
    """Wraps the detector so that its outputs are in the order that insightface's SCRFD class expects."""

    def __init__(self, detector: FaceDetector) -> None:
        super().__init__()
        self.detector = detector

    def forward(self, pictures: Tensor) -> tuple[Tensor, ...]:
        levels = [self.detector.decode(raw, i) for i, raw in enumerate(self.detector(pictures))]
        return (*(s.sigmoid() for s, _, _ in levels), *(b for _, b, _ in levels), *(k for _, _, k in levels))


def place_on_canvas(
    image: NDArray[np.uint8], points: NDArray[np.float32], backdrop: NDArray[np.uint8], rng: np.random.Generator
) -> tuple[NDArray[np.uint8], NDArray[np.float32]]:
    """Resize an image to the detector's 128 x 128 input canvas, and transform ``points`` to match.

    With probability 0.5, the image is also randomly zoomed, rotated and shifted.

    Returns:
        The canvas (128, 128, 3) and ``points`` (N, 2) transformed to canvas coordinates. Areas outside the image show
        ``backdrop`` or repeat the image's border.
    """
    size = image.shape[0]
    scale = CANVAS / size
    matrix: NDArray[Any] = np.array([[scale, 0, 0.5 * scale - 0.5], [0, scale, 0.5 * scale - 0.5]])
    if rng.random() < 0.5:
        zoom = scale * float(np.exp(rng.uniform(np.log(0.35), np.log(1.5))))
        angle = float(rng.normal(0, 8))
        matrix = cv2.getRotationMatrix2D((size / 2, size / 2), angle, zoom)
        slack = abs(CANVAS - zoom * size) / 2 + 6
        matrix[:, 2] += CANVAS / 2 - size / 2 + rng.uniform(-slack, slack, 2)
    canvas: NDArray[Any] = cv2.resize(backdrop, (CANVAS, CANVAS), interpolation=cv2.INTER_LINEAR)
    cv2.warpAffine(
        image,
        matrix,
        (CANVAS, CANVAS),
        dst=canvas,
        flags=cv2.INTER_LINEAR,
        borderMode=cv2.BORDER_REPLICATE if rng.random() < 0.5 else cv2.BORDER_TRANSPARENT,
    )
    canvas_points = points @ matrix[:, :2].T + matrix[:, 2]
    return canvas, canvas_points.astype(np.float32)


def training_pictures(
    pool: FacePictures, batch: int, rng: np.random.Generator
) -> tuple[Tensor, list[NDArray[np.float32]]]:
    """Sample a training batch for the face detector.

    Returns:
        The normalized images (B, 3, 128, 128), and a list with one array (N, 7, 2) per image for its N faces. A face
        consists of seven (x, y) points in pixels: two opposite box corners and five keypoints. The box is adjusted for
        any rotation of the image.
    """
    canvases = np.empty((batch, CANVAS, CANVAS, 3), dtype=np.uint8)
    faces: list[NDArray[np.float32]] = []
    for i in range(batch):
        image, source_faces = pool.draw(rng)
        if rng.random() < 0.7:
            image = degrade(image[None], rng)[0]
        corners = source_faces[:, :2]
        other_corners = np.stack([corners[:, ::-1, 0], corners[..., 1]], -1)
        points = np.concatenate([corners, other_corners, source_faces[:, 2:]], 1)
        canvases[i], canvas_points = place_on_canvas(image, points.reshape(-1, 2), pool.draw_backdrop(rng), rng)
        canvas_points = canvas_points.reshape(-1, 9, 2)
        centre = canvas_points[:, :4].mean(1)
        half_size = (
            np.abs(canvas_points[:, :4] - centre[:, None]).max(1) * 0.5
            + np.abs(canvas_points[:, :4] - centre[:, None]).min(1) * 0.5
        )
        corners = np.stack([centre - half_size, centre + half_size], 1)
        inside = ((centre > -4) & (centre < CANVAS + 4)).all(1)
        faces.append(np.concatenate([corners, canvas_points[:, 4:]], 1)[inside])
    pictures = torch.from_numpy(canvases).permute(0, 3, 1, 2).float().sub(127.5).div(128)
    return pictures, faces


def make_targets(faces: list[NDArray[np.float32]], level: int) -> tuple[Tensor, Tensor, Tensor]:
    """Build the detector's training targets for the N anchors of the stride ``STRIDES[level]``.

    Returns:
        The labels (B, N), box distances (B, N, 4) and keypoint offsets (B, N, 10). A label is 1 for a face, 0 for
        background and -1 for an anchor that the loss ignores. Distances and offsets are in units of the stride.
    """
    stride = STRIDES[level]
    (low, high) = SIZE_RANGES[level]
    cells = CANVAS // stride
    rows, columns = np.mgrid[:cells, :cells]
    anchors = np.stack([columns, rows], -1).reshape(-1, 2).astype(np.float32) * stride
    labels = np.zeros((len(faces), len(anchors)), dtype=np.float32)
    sides = np.zeros((len(faces), len(anchors), 4), dtype=np.float32)
    points = np.zeros((len(faces), len(anchors), 10), dtype=np.float32)
    for i, image_faces in enumerate(faces):
        for face in image_faces:
            extent = face[1] - face[0]
            size = float(np.sqrt(extent.prod()))
            offset = np.abs(anchors - face[:2].mean(0))
            positive = (offset <= np.maximum(0.16 * extent, 0.55 * stride)).all(1)
            near = (offset <= np.maximum(0.35 * extent, 0.9 * stride)).all(1)
            centre = face.mean(0)
            if not (low <= size < high) or not ((centre > 2) & (centre < CANVAS - 2)).all():
                borderline = 0.8 * low <= size < 1.25 * high
                labels[i, near & (labels[i] == 0)] = -1 if borderline else 0
                continue
            labels[i, near & (labels[i] != 1)] = -1
            labels[i, positive] = 1
            sides[i, positive] = np.concatenate([anchors - face[0], face[1] - anchors], 1)[positive] / stride
            points[i, positive] = ((face[None, 2:] - anchors[:, None]) / stride).reshape(-1, 10)[positive]
    return torch.from_numpy(labels), torch.from_numpy(sides), torch.from_numpy(points)


def detection_loss(model: FaceDetector, pictures: Tensor, faces: list[NDArray[np.float32]]) -> dict[str, Tensor]:
    """Compute a focal loss on the face scores and L1 losses on the boxes and keypoints.

    The box and keypoint errors are divided by the size of the face.
    """
    device = pictures.device
    with autocast(device):
        maps = model(pictures)
    score_loss = side_loss = point_loss = torch.zeros((), device=device)
    count = torch.zeros((), device=device)
    for level, raw in enumerate(maps):
        score, sides, points = model.decode(raw.float(), level)
        label, target_sides, target_points = (t.to(device).repeat_interleave(2, 1) for t in make_targets(faces, level))
        probability = score[..., 0].sigmoid()
        error = F.binary_cross_entropy_with_logits(score[..., 0], label.clamp(min=0), reduction="none")
        weight = torch.where(label > 0.5, 0.6 * (1 - probability) ** 2, 0.4 * probability**2) * (label >= 0)
        score_loss = score_loss + (weight.detach() * error).sum()
        positive = label > 0.5
        count = count + positive.sum()
        size = (target_sides[positive][:, :2] + target_sides[positive][:, 2:]).mean(1, keepdim=True).clamp(min=0.1)
        side_loss = side_loss + ((sides[positive] - target_sides[positive]).abs() / size).mean(1).sum()
        point_loss = point_loss + ((points[positive] - target_points[positive]).abs() / size).mean(1).sum()
    count = count.clamp(min=1)
    parts = {"score": score_loss / count, "sides": side_loss / count, "points": point_loss / count}
    return {"loss": 2 * parts["score"] + 2 * parts["sides"] + 6 * parts["points"], **parts}


def export(model: FaceDetector, path: Path) -> None:
    """Export the detector atomically as an ONNX file (opset 17).

    The input size is fixed at 128 x 128, the only size that the detector was trained on. insightface then resizes every
    image to that size, regardless of the detection size that the caller requests.
    """
    names = [f"{kind}_{stride}" for kind in ("score", "bbox", "kps") for stride in STRIDES]
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    torch.onnx.export(
        ScrfdLayout(model).eval().cpu(),
        (torch.zeros(1, 3, CANVAS, CANVAS),),
        str(temporary),
        dynamo=False,
        opset_version=17,
        input_names=["input"],
        output_names=names,
    )
    temporary.replace(path)


def measure(path: Path, seed: int = 910_000, people: int = 150) -> dict[str, float]:
    """Evaluate the exported face detector on unseen people, using insightface's SCRFD class with a threshold of 0.5.

    The result has these keys:

    - `one_face`, `one_face_photos`, `two_faces`, `no_face`: the fraction of images in which the correct number of faces
      is detected. The four categories are clip frames, photos, images of two people and empty scenes.
    - `landmark_error`: the mean keypoint error divided by the distance between the eyes.
    """
    detector = model_zoo.get_model(str(path), providers=["CPUExecutionProvider"])
    detector.prepare(-1, input_size=(CANVAS, CANVAS), det_thresh=0.5)
    pool = picture_pool(people, seed)
    metrics: dict[str, float] = {}
    errors: list[float] = []
    for name, (images, faces) in pool.kinds.items():
        correct = []
        for image, true_faces in zip(images, faces):
            boxes, points = detector.detect(np.ascontiguousarray(image[..., ::-1]))
            correct.append(len(boxes) == len(true_faces))
            if len(boxes) == len(true_faces) == 1:
                eye_distance = float(np.linalg.norm(true_faces[0, 2] - true_faces[0, 3]))
                errors.append(
                    float(np.linalg.norm(points[0] - true_faces[0, 2:], axis=1).mean()) / max(eye_distance, 1.0)
                )
        metrics[name] = float(np.mean(correct))
    return metrics | {"landmark_error": float(np.mean(errors))}


def train(out: Path, work: Path, device: str = "auto", steps: int | None = None) -> dict[str, Any]:
    """Train the face detector, write ``out/detector.onnx`` and return its evaluation metrics.

    A batch has 32 images. See `magicid.world.build.Train` for the arguments.
    """
    steps = STEPS if steps is None else steps
    torch.manual_seed(0)
    torch_device = choose_device(device)
    # torch's annotations of `to` omit `memory_format`.
    model = FaceDetector().to(torch_device, memory_format=torch.channels_last)  # type: ignore[call-overload]
    pool = picture_pool(1200, seed=21)

    def step_function(step: int, rng: np.random.Generator) -> dict[str, Tensor]:
        pictures, faces = training_pictures(pool, 32, rng)
        return detection_loss(model, pictures.to(torch_device, memory_format=torch.channels_last), faces)

    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3, weight_decay=1e-3)
    train_loop("detector", model, optimizer, step_function, steps=steps, folder=work, average=0.995, clip_norm=5.0)
    out.mkdir(parents=True, exist_ok=True)
    export(model, out / "detector.onnx")
    return measure(out / "detector.onnx")
