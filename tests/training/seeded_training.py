"""Runs a short SFT and HPO with the job's training worker, and the models and settings of the recipe `demo`.

`test_seeded_losses.py` compares the logs with `seeded_losses.json`. After an intended change of the method, of that
recipe or of the face world's models, renew the file, and say in the commit why its values changed:

    .venv/bin/python -m tests.training.seeded_training

A job's clip ids contain hashes of floating-point results, and they seed the noise, so a job draws other noise on
another type of CPU. The clips here are therefore rendered instead of generated, and have fixed ids.
"""

import json
import tempfile
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import torch
from safetensors.torch import load_file

from magicid import recipe, storage
from magicid.clips.prompts import NEUTRAL_PROMPT
from magicid.clips.wanted import text_settings_sha256
from magicid.laboratory._preparation import Preparation
from magicid.laboratory.clips import Sampler
from magicid.laboratory.people import people
from magicid.method.pair_kinds import DYNAMIC_PAIR
from magicid.models.backbones import load_backbone
from magicid.rewards.still_copies import still_frames
from magicid.runs.directory import Run, faces_uri, pairs_uri, retention_uri, text_uri
from magicid.schema import STILL_CLIP, TRAINED_CLIP, FaceClip, Pair, Retention
from magicid.training.loop import SPEED_COLUMN
from magicid.world import language
from magicid.world.renderer import render_clips
from ray_jobs.training.turns import Training
from ray_jobs.training.worker import TrainingWorker

STORED_LOSSES = Path(__file__).with_name("seeded_losses.json")
PROMPTS = ("a person talks in the kitchen", "a person nods on the beach", "a person walks across in the snow")
# In HPO's first step the adapter equals its reference, so `inside` and its sign, `accuracy`, are rounding errors.
UNSTABLE = {SPEED_COLUMN, "inside", "accuracy"}
SHORT_TRAINING = {
    "sft.steps": 6,
    "hpo.steps": 6,  # The pairs train in the first and the sixth step.
    "trainer.log_every": 1,
    "stills.times": 0,
    "stills.baseline": False,
    "resources.threads": 0,  # The worker would otherwise limit the test's process.
    "fleet.memory_limit_gib": 0,
}


def train(folder, overrides=None):
    """Train in a new run in `folder`. Return the log of each stage, with the norm of its adapter in the last row."""
    settings = recipe.load("demo").with_overrides(SHORT_TRAINING | (overrides or {}))
    run = Run(str(folder))
    (person,) = people("dev", 1, photos=3)
    inputs = StoredInputs(run, settings)
    examples = inputs.store_photos(person)
    inputs.store_round(person)
    worker = TrainingWorker(settings, run, engine="torch")
    logs = {}
    for stage in ("sft", "hpo"):
        task = Training(person.name, stage, getattr(settings, stage).steps, examples=examples)
        worker.train(task, lambda step, metrics: None)
        rows = pq.read_table(run.path(task.uri("log.parquet"))).to_pylist()
        logs[stage] = [
            {name: row[name] for name in row if name not in UNSTABLE and row[name] is not None} for row in rows
        ]
        # No loss shows the last update. The B matrices start from zero, so their norm measures all updates.
        matrices = [tensor.flatten() for name, tensor in load_file(run.path(task.uri())).items() if ".lora_B." in name]
        logs[stage][-1]["adapter_norm"] = torch.cat(matrices).double().norm().item()
    return logs


class StoredInputs:
    """Writes the files that the job's earlier stages leave for the training worker."""

    def __init__(self, run, settings):
        self.run = run
        self.settings = settings
        self.sampler = Sampler(load_backbone(settings))

    def store_photos(self, person):
        """Check, mask and encode the person's photos, and return the examples for SFT."""
        masks = Preparation(self.run, self.settings).check(person).masks
        photos = zip(self.sampler.static(person.photos), person.captions, masks, strict=True)
        return [
            {
                "clip_id": f"photo-{number}",
                "latents_uri": self._store_latents(f"photo-{number}", latents),
                "text_uri": self._store_text(caption),
                "mask_uri": mask_uri,
            }
            for number, (latents, caption, mask_uri) in enumerate(photos)
        ]

    def store_round(self, person):
        """Store a clip per prompt, pairs in which each beats its still copy, and the motion that SFT has kept."""
        actions, places = zip(*map(language.parse, PROMPTS))
        rendered = render_clips([person.look] * len(PROMPTS), actions, places, range(len(PROMPTS)))
        faces = []
        pairs = []
        for rank, (prompt, frames, landmarks) in enumerate(zip(PROMPTS, rendered.frames, rendered.landmarks)):
            moving, still = self.sampler.backbone.encode_video(np.stack([frames, still_frames(frames)]))
            name = f"clip-{rank}"
            face = FaceClip(
                name, self._store_latents(name, moving), self._store_text(prompt), landmarks.reshape(-1, 10).tolist()
            )
            winner = (name, TRAINED_CLIP, face.latents_uri, [])
            loser = (f"{name}-still", STILL_CLIP, self._store_latents(f"{name}-still", still), [])
            faces.append(face)
            pairs.append(Pair(f"pair-{rank}", person.name, DYNAMIC_PAIR, rank, prompt, face.text_uri, *winner, *loser))
        self._store_text(NEUTRAL_PROMPT)
        self.run.write(faces_uri(person.name), faces, FaceClip)
        self.run.write(pairs_uri(person.name), pairs, Pair)
        self.run.write(retention_uri(person.name), [Retention(motion=0.6, prompt=0.9)], Retention)

    def _store_latents(self, name, latents):
        storage.write_arrays(self.run.path(name), {"latents": latents.numpy()})
        return name

    def _store_text(self, prompt):
        uri = text_uri(prompt, text_settings_sha256(self.settings, self.sampler.backbone.base_sha256))
        storage.write_arrays(
            self.run.path(uri), {name: part.numpy() for name, part in self.sampler.text(prompt).items()}
        )
        return uri


def renew_stored_losses():
    with tempfile.TemporaryDirectory() as folder:
        logs = train(folder)
    rounded = json.loads(json.dumps(logs), parse_float=lambda text: float(f"{float(text):.6g}"))
    STORED_LOSSES.write_text(json.dumps(rounded, indent=2) + "\n")


if __name__ == "__main__":
    renew_stored_losses()
