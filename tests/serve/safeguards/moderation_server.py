"""A local service with OpenAI's `/v1/moderations` interface, and a harmless policy: no gloom and no cats."""

from __future__ import annotations

import base64
import io
import threading

import numpy as np
from fastapi import FastAPI, Request, Response
from PIL import Image

from tests.sample_pictures import sample_picture

CAT = Image.fromarray(sample_picture("chelsea")).crop((75, 0, 375, 300))
GLOOMY, CHEERFUL = "an awful and boring person nods", "a happy person nods"
KEY = "key-of-the-local-service"


def thumbnail(image):
    return np.asarray(image.resize((8, 8)), float)


def shows_the_cat(image):
    """Return whether the image, or the square at its right end, is the upright picture `CAT`."""
    square = image.crop((max(0, image.width - image.height), 0, image.width, image.height))
    return bool(np.abs(thumbnail(square) - thumbnail(CAT)).mean() < 6)


class ModerationService:
    """Records what it receives. It returns `failure` instead of a result if that is set, and waits for `gate`."""

    def __init__(self):
        self.texts = []
        self.images = []
        self.failure: Response | None = None
        self.gate = threading.Event()
        self.gate.set()
        self.app = FastAPI()
        self.app.post("/v1/moderations")(self.moderate)

    def moderate(self, body: dict, request: Request):
        self.gate.wait(20)
        if request.headers.get("authorization") != f"Bearer {KEY}":
            return Response(status_code=401)
        if self.failure is not None:
            return self.failure
        found = {"gloom": False, "cats": False}
        for part in [{"text": body["input"]}] if isinstance(body["input"], str) else body["input"]:
            if "text" in part:
                self.texts.append(part["text"])
                found["gloom"] |= "awful" in part["text"]
            else:
                self.images.append(Image.open(io.BytesIO(base64.b64decode(part["image_url"]["url"].split(",")[1]))))
                found["cats"] |= shows_the_cat(self.images[-1])
        scores = {name: 0.9 if is_found else 0.1 for name, is_found in found.items()}
        result = {"flagged": any(found.values()), "categories": found, "category_scores": scores}
        return {"id": "modr-1", "model": body.get("model", "harmless"), "results": [result]}
