"""Trains and publishes short SFT adapters for many face-world people, and identifies the person in a clip."""

from __future__ import annotations

import numpy as np
from PIL import Image

from magicid import adapters, recipe
from magicid.adapters import AdapterManifest, AdapterRef
from magicid.clips.mp4 import inflate_photo
from magicid.models.backbones import load_backbone
from magicid.models.locations import resolve
from magicid.rewards.identity import IdentityReward, identity_reward
from magicid.training.engines import create_engine
from magicid.training.sft import train_sft
from magicid.world.renderer import render_photos, sample_people
from tests.soak_size import sized

COUNT = sized(full=64, small=4)
PHOTOS = 4
SFT_STEPS = 40
NAMES = [f"sitter-{number:02d}" for number in range(COUNT)]
_FIRST_SEED = 9_200_000  # No model was trained on people with seeds from 9,000,000.


def photos(number: int) -> np.ndarray:
    """Render a person's uint8 photos (PHOTOS, 96, 96, 3)."""
    seed = _FIRST_SEED + number
    return render_photos(sample_people(1, seed)[0], PHOTOS, seed)


def train(run: str) -> dict[str, AdapterRef]:
    """Train each person's adapter for SFT_STEPS steps on still clips of their photos, and publish it for `team`."""
    settings = recipe.load("face-world", {"sft.steps": SFT_STEPS})
    backbone = load_backbone(settings, device="cpu")
    text = backbone.encode_prompts(["a person"])
    sides = (settings.sampling.frames, settings.sampling.height, settings.sampling.width)
    latents = {
        name: {
            str(index): backbone.encode_video(np.asarray(inflate_photo(photo, *sides))[None])[0]
            for index, photo in enumerate(photos(number))
        }
        for number, name in enumerate(NAMES)
    }
    engine = create_engine(
        backbone.transformer, backbone.lora_target_modules(), settings.lora, settings.trainer, kind="torch"
    )
    refs = {}
    for name, clips in latents.items():
        result = train_sft(engine, backbone, clips, dict.fromkeys(clips, text), settings.sft, settings.trainer)
        weights = adapters.to_bytes(
            backbone.lora_state_dict(result.lora_state), settings.lora.rank, settings.lora.alpha
        )
        manifest = AdapterManifest(
            backbone.base_sha256, settings.content_sha256, settings.lora.rank, settings.lora.alpha, owner="team"
        )
        refs[name] = adapters.publish(run, name, weights, manifest)
    return refs


class FaceIdentifier:
    """Identifies the person in a clip with the evaluation recogniser, which was not used in training."""

    def __init__(self) -> None:
        self._reader = IdentityReward.from_pretrained(resolve("world:identity_metric"), detection_size=128)
        self._references = [self._references_of(number) for number in range(COUNT)]

    def _references_of(self, number: int) -> np.ndarray:
        return np.stack(
            [self._reader.detect(np.asarray(Image.fromarray(photo)))[0].embedding for photo in photos(number)]
        )

    def likeness(self, frames: np.ndarray) -> np.ndarray | None:
        """Return a clip's mean cosine similarity (COUNT,) to each person's photos, or None if no face is found."""
        embeddings = self._reader.embed(frames)
        scores = [identity_reward(embeddings, references) for references in self._references]
        return None if None in scores else np.asarray(scores, dtype=float)
