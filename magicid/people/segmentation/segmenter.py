"""Find a person's silhouette with SAM 2, from a point on their face. Only loading the model imports torch."""

from __future__ import annotations

import functools
from pathlib import Path

import cv2
import numpy as np
from numpy.typing import NDArray

from magicid.errors import BackboneError, error_message
from magicid.models.inspection.files import FETCH
from magicid.models.inspection.loaders import check_model
from magicid.models.locations import resolve
from magicid.storage import public_name, public_text


class Segmenter:
    """SAM 2's image model on the CPU, from a transformers folder with safetensors weights."""

    def __init__(self, folder: Path) -> None:
        import torch
        from transformers import Sam2Config, Sam2ImageProcessor, Sam2Model

        # Published folders describe the video model, which contains the image model.
        config = Sam2Config.from_dict(Sam2Config.get_config_dict(folder)[0] | {"model_type": Sam2Config.model_type})
        self._model = Sam2Model.from_pretrained(folder, config=config, dtype=torch.float32, use_safetensors=True)
        self._processor = Sam2ImageProcessor.from_pretrained(folder)

    def silhouette(self, image_HWC: NDArray[np.uint8], face_box: NDArray[np.float32]) -> NDArray[np.bool_]:
        """Return the pixels (H, W) of an RGB image that show the person whose face is at (x1, y1, x2, y2)."""
        import torch

        height, width = image_HWC.shape[:2]
        pixels = self._processor(images=image_HWC.copy(), return_tensors="pt")["pixel_values"]
        x, y = (face_box[:2] + face_box[2:]) / 2
        point = torch.tensor([[[[x * pixels.shape[-1] / width, y * pixels.shape[-2] / height]]]], dtype=torch.float32)
        with torch.inference_mode():
            logits = self._model(pixel_values=pixels, input_points=point, multimask_output=True).pred_masks[0, 0]
        # The largest of the three proposals is the person. The one with the best score is usually a part of the head.
        largest = logits[(logits > 0).sum(dim=(1, 2)).argmax()]
        return np.asarray(cv2.resize(largest.numpy(), (width, height), interpolation=cv2.INTER_LINEAR) > 0)


@functools.lru_cache(maxsize=1)
def load_segmenter(location: str) -> Segmenter:
    """Load the model that `sft.segmenter` names, once per process.

    Raises:
        BackboneError: The model is missing, damaged or not SAM 2.
        StorageError: The object store is unavailable.
    """
    folder = resolve(location)
    check_model("sft.segmenter", folder)
    try:
        return Segmenter(folder)
    except Exception as error:  # transformers raises many types for a wrong folder.
        problem = f"the segmenter {public_name(location)} cannot be loaded: {public_text(error_message(error))}"
        raise BackboneError(problem, FETCH) from error
