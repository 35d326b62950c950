"""The identity reward (R_id in the paper): the cosine similarity between the faces in a clip and in a person's photos.

Faces are detected with insightface's SCRFD and embedded with its ArcFace.

Source: MagicID, the identity reward; Deng et al., ArcFace, CVPR 2019, arXiv:1801.07698.
"""

from __future__ import annotations

import functools
import logging
import math
import warnings
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from magicid.errors import RewardError
from magicid.models.face_detector import FaceDetector, quiet, to_bgr
from magicid.models.inspection.choice import onnx_folder
from magicid.rewards.frames import checked_frames
from magicid.utils._links import glob_safe_folder

FloatArray = NDArray[np.float32]

_CUDA = "CUDAExecutionProvider"
_CPU = "CPUExecutionProvider"
_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Face:
    """A detected face: its box, landmarks, detector score (0..1) and unit embedding (D,).

    The box (4,) is x1, y1, x2, y2 in pixels. The landmarks (5, 2) are the left eye, right eye, nose, and left and right
    mouth corners in pixels, with left and right as seen in the image.
    """

    box: FloatArray
    landmarks: FloatArray
    score: float
    embedding: FloatArray

    @property
    def shorter_side(self) -> float:
        """The length of the box's shorter side, in pixels."""
        return float(min(self.box[2] - self.box[0], self.box[3] - self.box[1]))


class IdentityReward:
    """Detects faces and computes their embeddings. Create it with `from_pretrained`.

    Args:
        detector: insightface's SCRFD detector, after `prepare`.
        recogniser: insightface's ArcFaceONNX, which also provides its file name and input normalization.
        parallel_frames: the number of frames that are processed at once, each in its own thread.
    """

    def __init__(self, detector: Any, recogniser: Any, parallel_frames: int = 1) -> None:
        self._parallel_frames = parallel_frames
        self._faces = FaceDetector(detector)
        self.recogniser = recogniser

    @classmethod
    def from_pretrained(
        cls,
        folder: str | Path,
        *,
        detection_size: int = 640,
        detection_threshold: float = 0.5,
        device: str = "cpu",
        threads: int = 0,
        parallel_frames: int = 1,
    ) -> IdentityReward:
        """Load an SCRFD detector and an ArcFace recogniser from a folder of ONNX files, without downloading anything.

        Args:
            folder: the files may have any names and may be in a subfolder. insightface identifies each model by its
                input and output shapes.
            detection_size: the side of the detector's square input, in pixels. A detector with a fixed input ignores
                it.
            detection_threshold: faces with a lower score are ignored.
            device: `cuda...` selects onnxruntime's CUDA provider. A warning is logged if it is unavailable.
            threads: the number of CPU threads. 0 uses as many as PyTorch, and therefore imports it.
            parallel_frames: the number of frames that are processed at once. Use it with `threads=1`.

        Raises:
            RewardError: the folder does not exist or lacks one of the models.
        """
        folder = Path(folder).expanduser().resolve()
        action = "point the recipe at a folder with an SCRFD detector and an ArcFace recogniser, both as ONNX"
        if not folder.is_dir():  # Otherwise insightface would try to download a model pack of this name.
            raise RewardError(f"no identity model folder {folder}", action)
        folder /= onnx_folder(str(file.relative_to(folder)) for file in folder.rglob("*.onnx"))
        with quiet():
            try:
                from insightface.app import FaceAnalysis

                analysis = FaceAnalysis(
                    name=glob_safe_folder(folder),
                    allowed_modules=["detection", "recognition"],
                    providers=[_CUDA, _CPU] if device.startswith("cuda") else [_CPU],  # Unavailable ones are skipped.
                    sess_options=_session_options(threads),
                )
                analysis.prepare(
                    0 if device.startswith("cuda") else -1,
                    det_thresh=detection_threshold,
                    det_size=(detection_size, detection_size),
                )
            except Exception as error:
                problem = str(error) or "no detector in it"
                raise RewardError(f"{folder} is not an insightface folder: {problem}", action) from error
        if "recognition" not in analysis.models:
            raise RewardError(f"{folder} holds no face recogniser", action)
        if not analysis.det_model.use_kps:
            raise RewardError(f"the detector in {folder} gives no landmarks", action)
        if device.startswith("cuda") and _CUDA not in analysis.det_model.session.get_providers():
            _warn_about_cpu_fallback()
        return cls(analysis.det_model, analysis.models["recognition"], parallel_frames)

    def detect(self, image_HWC: NDArray[np.uint8]) -> list[Face]:
        """Return all faces in a uint8 RGB image (H, W, 3), largest first.

        Raises:
            RewardError: the image has the wrong shape or dtype, or a model fails or returns non-finite values.
        """
        return self.detect_all(image_HWC[None])[0]

    def detect_all(self, frames: NDArray[np.uint8], limit: int | None = None) -> list[list[Face]]:
        """Return the faces of each of the uint8 RGB frames (F, H, W, 3), largest first and at most `limit` per frame.

        Raises:
            RewardError: the frames have the wrong shape or dtype, or a model fails or returns non-finite values.
        """
        frames = checked_frames(frames)
        detections = self._map(self._faces.boxes, frames)
        faces: list[list[Face]] = [[] for _ in frames]
        for rank in range(max(len(boxes[:limit]) for boxes, _ in detections)):  # A batch has one face per frame.
            numbers = [number for number, (boxes, _) in enumerate(detections) if len(boxes) > rank]
            landmarks = np.stack([detections[number][1][rank] for number in numbers])
            embeddings = self._recognise([frames[number] for number in numbers], landmarks)
            for number, points, embedding in zip(numbers, landmarks, embeddings):
                box = detections[number][0][rank]
                faces[number].append(Face(box[:4], points, float(box[4]), embedding))
        return faces

    def embed(self, frames: NDArray[np.uint8]) -> FloatArray:
        """Return the unit embedding of each frame's largest face, as float32 (frames, embedding size).

        A frame without a face gets a row of NaN.

        Args:
            frames: uint8 RGB (F, H, W, 3).

        Raises:
            RewardError: the frames have the wrong shape or dtype, or a model fails or returns non-finite values.
        """
        return self.largest(frames)[0]

    def largest(self, frames: NDArray[np.uint8]) -> tuple[FloatArray, FloatArray]:
        """Return the embedding and the five landmarks of each frame's largest face.

        The shapes are (frames, embedding size) and (frames, 5, 2), with landmarks in pixels. Both are NaN for a frame
        without a face.
        """
        found = self.detect_all(frames, limit=1)
        rows = np.full((len(found), self.dimension), np.nan, dtype=np.float32)
        landmarks = np.full((len(found), 5, 2), np.nan, dtype=np.float32)
        for number, faces in enumerate(found):
            if faces:
                rows[number] = faces[0].embedding
                landmarks[number] = faces[0].landmarks
        return rows, landmarks

    @property
    def dimension(self) -> int:
        """The length D of an embedding."""
        return int(self.recogniser.output_shape[-1])

    def _map(self, function: Callable[[Any], Any], items: Iterable[Any]) -> list[Any]:
        if self._parallel_frames == 1:
            return [function(item) for item in items]
        with ThreadPoolExecutor(self._parallel_frames, thread_name_prefix="faces") as pool:
            return list(pool.map(function, items))

    def _recognise(self, images: list[NDArray[np.uint8]], landmarks: FloatArray) -> FloatArray:
        """Return the unit embeddings (N, D) of one face per image, aligned by its landmarks (N, 5, 2)."""
        from insightface.utils import face_align

        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", FutureWarning)  # insightface uses a deprecated scikit-image call.
                side = self.recogniser.input_size[0]
                crops = [
                    face_align.norm_crop(to_bgr(image), landmark=points, image_size=side)
                    for image, points in zip(images, landmarks)
                ]
            # Some models were exported with batch size 1.
            size = 1 if self.recogniser.input_shape[0] == 1 else math.ceil(len(crops) / self._parallel_frames)
            batches = [crops[start : start + size] for start in range(0, len(crops), size)]
            raw = np.concatenate(self._map(self.recogniser.get_feat, batches))
        except Exception as error:
            raise RewardError(f"the face recogniser failed: {error}", "check the model folder and the clip") from error
        raw = np.asarray(raw, dtype=np.float64).reshape(len(images), -1)
        length = np.linalg.norm(raw, axis=1, keepdims=True)
        if not np.isfinite(raw).all() or (length == 0).any():
            raise RewardError("the face recogniser gave non-finite or zero embeddings", "check the model folder")
        return (raw / length).astype(np.float32)


def references_of(photos: Sequence[NDArray[np.uint8]], faces: IdentityReward) -> FloatArray | None:
    """Return one embedding per photo, for its largest face.

    Photos without a face are skipped. The result is None if no photo has a face.
    """
    embeddings = [faces.embed(photo[None])[0] for photo in photos]
    valid = [embedding for embedding in embeddings if np.isfinite(embedding).all()]
    return np.stack(valid) if valid else None


def by_frame(faces: FloatArray) -> list[list[float] | None]:
    """Convert per-frame embeddings or landmarks to one flat list per frame, for storage in a table.

    A frame without a face (NaN) becomes None.
    """
    return [None if np.isnan(face).any() else face.ravel().tolist() for face in faces]


def identity_reward(embeddings: NDArray[Any], references: NDArray[Any]) -> float | None:
    """Return the identity reward: the mean cosine (-1..1) between a clip's faces and a person's reference faces.

    The result is None if no frame has a face.

    Args:
        embeddings: one unit face embedding per frame, as (frames, D). A frame without a face has a row of NaN.
        references: one unit face embedding per photo of the person, as (photos, D).

    Raises:
        RewardError: the references are empty or not finite, or come from a recogniser with a different embedding size
            D.
    """
    frames = np.asarray(embeddings, dtype=np.float64)
    known_faces = np.asarray(references, dtype=np.float64)
    if known_faces.ndim != 2 or not known_faces.size or not np.isfinite(known_faces).all():
        raise RewardError(
            f"reference embeddings of shape {known_faces.shape} are empty or not finite", "check the identity"
        )
    if frames.ndim != 2 or frames.shape[1] != known_faces.shape[1]:
        raise RewardError(
            f"frame embeddings {frames.shape} do not fit the references {known_faces.shape}",
            "make both with the same recogniser",
        )
    detected = frames[~np.isnan(frames).any(axis=1)]
    if not len(detected):
        return None
    return float((detected @ known_faces.T).mean())


@functools.cache
def _warn_about_cpu_fallback() -> None:
    """Warn, once per process, that faces are scored on the CPU."""
    _log.warning("faces are scored on the CPU: onnxruntime cannot use CUDA; replace it with onnxruntime-gpu[cuda]")


def _session_options(threads: int) -> Any:
    """Return onnxruntime options without spin-waiting, since processes share cores. 0 threads means torch's count."""
    import onnxruntime

    if not threads:
        import torch

        threads = torch.get_num_threads()
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = threads
    options.add_session_config_entry("session.intra_op.allow_spinning", "0")
    options.log_severity_level = 3
    return options
