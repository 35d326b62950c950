"""Trains the evaluation network that reads a cartoon person's traits (hair, skin, beard, glasses) from a frame."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray
from torch import Tensor

from magicid.world.language import ACTIONS, PLACES
from magicid.world.motion_paths import clip_poses
from magicid.world.networks import scaled
from magicid.world.people import PARAMETERS, sample_people
from magicid.world.renderer import FRAMES, render_clips, render_photos
from magicid.world.training.degradation import degrade
from magicid.world.training.loop import choose_device, train_loop, written_whole
from magicid.world.traits import TraitReader, true_traits, wrong_traits

STEPS = 2200
BATCH = 48
PEOPLE = 10_000


def measure(folder: Path, clips: int = 200, seed: int = 78) -> dict[str, float]:
    """Evaluate the network in `folder` on rendered clips of unseen people, and return these shares of the clips.

    - `same_person`, `other_person`: all traits match the true ones of the clip's person, or of another person.
    - `from_photos`: all traits match those that the network reads from five photos of the person.
    - `agreement`: the true traits and the photos give the same verdict.
    """
    model = TraitReader.from_pretrained(folder)
    rng = np.random.default_rng(seed)
    people = sample_people(clips, seed)
    actions = rng.integers(0, len(ACTIONS), clips)
    places = rng.integers(0, len(PLACES), clips)
    shown = [model.read(clip) for clip in render_clips(people, actions, places, np.arange(clips)).frames]
    truth = true_traits(people)
    photos = np.stack([model.read(render_photos(person, 5, number)) for number, person in enumerate(people)])
    right = {
        name: np.array([not wrong_traits(*pair) for pair in zip(shown, expected)])
        for name, expected in (("same_person", truth), ("other_person", truth[::-1]), ("from_photos", photos))
    }
    right["agreement"] = right["same_person"] == right["from_photos"]
    return {name: float(verdicts.mean()) for name, verdicts in right.items()}


def train(out: Path, work: Path, device: str, steps: int) -> dict[str, Any]:
    """Train the network, save it to ``out`` and return its metrics, as `magicid.world.build.Train` describes."""
    torch.manual_seed(0)
    torch_device = choose_device(device)
    model = TraitReader().to(torch_device)
    frames, truth = _examples(min(PEOPLE, steps * BATCH))

    def step_function(step: int, rng: np.random.Generator) -> dict[str, Tensor]:
        rows = rng.integers(0, len(frames), BATCH)
        predicted = model(scaled(frames[rows]).to(torch_device))
        return {"loss": F.smooth_l1_loss(predicted, torch.from_numpy(truth[rows]).to(torch_device), beta=0.2)}

    optimizer = torch.optim.AdamW(model.parameters(), lr=6e-3, weight_decay=0.05)
    train_loop("traits", model, optimizer, step_function, steps=steps, folder=work)
    with written_whole(out) as temporary:
        model.save_pretrained(temporary)
    return measure(out)


def _examples(count: int) -> tuple[NDArray[np.uint8], NDArray[np.float32]]:
    """Return one degraded frame of each of `count` people, and their trait vectors."""
    rng = np.random.default_rng(0)
    people = sample_people(count, 77)
    actions = rng.integers(0, len(ACTIONS), count)
    seeds = np.arange(count)
    people[: count // 10, PARAMETERS.index("hair_length")] = 0  # Bald people are otherwise rare.
    poses = clip_poses(actions, seeds, FRAMES)[seeds, rng.integers(0, FRAMES, count)][:, None]
    clips = render_clips(people, actions, rng.integers(0, len(PLACES), count), seeds, frames=1, poses=poses)
    return np.concatenate([degrade(clip, rng, amount=0.6) for clip in clips.frames]), true_traits(people)
