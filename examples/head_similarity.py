"""A reward that compares the whole head with the person's photos, including the hair. Try it from the checkout:

PYTHONPATH=examples magicid run --recipe demo --identities examples/demo.jsonl --out runs/head \
    --rewards.extra=head_similarity:HeadSimilarity
"""

import numpy as np
from PIL import Image

from magicid.rewards.base import Frames
from magicid.rewards.person import PersonReward


class HeadSimilarity(PersonReward):
    """Rates the cosine similarity between DINOv2's features of the head in a clip and in the photos."""

    name = "head"
    model = "hf://facebook/dinov2-small"

    def setup(self, samples: int = 4, margin: float = 0.5) -> None:
        """Load the model. It sees `samples` frames, and `margin` times the face's size on each side of the face."""
        from transformers import AutoImageProcessor, AutoModel

        self.samples = samples
        self.margin = margin
        self.processor = AutoImageProcessor.from_pretrained(self.folder)
        self.network = AutoModel.from_pretrained(self.folder, use_safetensors=True)
        self.network.requires_grad_(False).to(self.device)

    def features(self, frames: Frames) -> np.ndarray:
        """Return the mean features (384,) of the largest head in evenly spaced frames."""
        heads = []
        for frame in frames[np.unique(np.linspace(0, len(frames) - 1, self.samples, dtype=int))]:
            if faces := self.detect_faces(frame):
                start, end = faces[0].box.reshape(2, 2)
                border = self.margin * (end - start).max()
                box = (*np.maximum(start - border, 0), *np.minimum(end + border, frame.shape[1::-1]))
                heads.append(Image.fromarray(frame).crop(tuple(map(float, box))))
        if not heads:
            raise ValueError("no face was found")
        inputs = self.processor(images=heads, return_tensors="pt").to(self.device)
        return self.network(**inputs).pooler_output.mean(0).cpu().numpy()
