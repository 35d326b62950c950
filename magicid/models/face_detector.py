"""Face detection without recognition, using only the detector from an insightface model folder."""

from __future__ import annotations

import contextlib
import io
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from magicid.errors import RewardError

FloatArray = NDArray[np.float32]

_CLOSE_UP_SIDE = 128  # The longer side, in pixels, to which an image is shrunk when searching for a close-up face.
_ACTION = "point the recipe at a folder with an SCRFD detector as ONNX"


class FaceDetector:
    """Detects faces and their five landmarks.

    Args:
        detector: An insightface SCRFD model on which `prepare` has been called.
    """

    def __init__(self, detector: Any) -> None:
        self._detector = detector

    @classmethod
    def from_pretrained(
        cls, folder: str | Path, *, detection_size: int = 640, detection_threshold: float = 0.5
    ) -> FaceDetector:
        """Load only the detector from a folder of ONNX face models.

        Args:
            folder: The model folder. Files may have any name and may be in a subfolder.
            detection_size: The side length of the detector's square input, in pixels. It is ignored if the detector has
                a fixed input size.
            detection_threshold: The minimum detection score of a face.

        Raises:
            RewardError: The folder has no detector, or an ONNX file cannot be loaded.
        """
        import onnxruntime
        from insightface.model_zoo import get_model

        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        options.log_severity_level = 3
        # Try the smallest file first. Recognisers are larger than detectors, so they are never opened.
        for file in sorted(Path(folder).expanduser().rglob("*.onnx"), key=lambda file: file.stat().st_size):
            try:
                with quiet():
                    model = get_model(str(file), providers=["CPUExecutionProvider"], sess_options=options)
                    if getattr(model, "taskname", "") != "detection":
                        continue
                    size = (detection_size, detection_size)
                    model.prepare(-1, input_size=size, det_thresh=detection_threshold)
            except Exception as error:
                raise RewardError(f"{file} is not a face model: {error}", _ACTION) from error
            return cls(model)
        raise RewardError(f"{folder} holds no face detector", _ACTION)

    def boxes(self, image_HWC: NDArray[np.uint8]) -> tuple[FloatArray, FloatArray]:
        """Detect the faces in an RGB image, largest first.

        The detector misses faces that fill the image, so if it finds none, it runs again on a downscaled copy.

        Returns:
            The boxes (N, 5) and the landmarks (N, 5, 2) of the N faces, in pixels. A box is (x1, y1, x2, y2, score).

        Raises:
            RewardError: The detector fails.
        """
        boxes, landmarks = self._detect(image_HWC)
        return (boxes, landmarks) if len(boxes) else self._detect_close_up(image_HWC)

    def _detect(self, image: NDArray[np.uint8]) -> tuple[FloatArray, FloatArray]:
        """Run the detector once, and return the boxes (N, 5) and landmarks (N, 5, 2) of the N faces, largest first."""
        try:
            boxes, landmarks = self._detector.detect(to_bgr(image))
        except Exception as error:
            raise RewardError(f"the face detector failed: {error}", "check the model folder and the clip") from error
        area = (boxes[:, 2] - boxes[:, 0]) * (boxes[:, 3] - boxes[:, 1])
        order = np.argsort(-area, kind="stable")
        return boxes[order].astype(np.float32), landmarks[order].astype(np.float32)

    def _detect_close_up(self, image: NDArray[np.uint8]) -> tuple[FloatArray, FloatArray]:
        """Detect faces that fill the image, by running the detector on a downscaled and padded copy.

        The copy's longer side is 128 pixels before padding, the size that insightface uses for close-ups.
        """
        import cv2

        width, height = getattr(self._detector, "static_input_size", None) or self._detector.input_size
        scale = _CLOSE_UP_SIDE / max(image.shape[:2])
        if min(width, height) <= _CLOSE_UP_SIDE or scale >= 1:
            return np.empty((0, 5), np.float32), np.empty((0, 5, 2), np.float32)
        small = cv2.resize(image, None, fx=scale, fy=scale, interpolation=cv2.INTER_AREA)
        padded = np.zeros((height, width, 3), np.uint8)
        padded[: small.shape[0], : small.shape[1]] = small
        boxes, landmarks = self._detect(padded)
        boxes[:, :4] /= scale
        return boxes, landmarks / np.float32(scale)


def to_bgr(image_HWC: NDArray[np.uint8]) -> NDArray[np.uint8]:
    """Return a contiguous copy of an RGB image in insightface's channel order. NumPy reverses channels slowly."""
    import cv2

    return np.asarray(cv2.cvtColor(image_HWC, cv2.COLOR_RGB2BGR), np.uint8)


@contextlib.contextmanager
def quiet() -> Iterator[None]:
    """Suppress the output of insightface's model loader and the warnings from its imports."""
    with contextlib.redirect_stdout(io.StringIO()), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        yield
