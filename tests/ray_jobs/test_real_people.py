"""Real photographs pass the checks, SFT and HPO with the whole head in view, each in its own aspect ratio."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch

from magicid import storage
from magicid.clips import wanted
from magicid.clips.generation import Generator
from magicid.clips.mp4 import inflate_photo
from magicid.clips.prompts import load_prompts
from magicid.models.backbones import base_sha256
from magicid.people.identities import check_identity
from magicid.people.images.photos import read_image
from magicid.people.manifests import ManifestRow
from magicid.rewards.identity import IdentityReward
from magicid.runs.directory import Run, training_uri
from magicid.schema import Clip, Pair
from magicid.training.pairs import read_latents
from ray_jobs.training.turns import Training
from ray_jobs.training.worker import WEIGHTS_FILE, TrainingWorker
from tests.real_faces import PHOTOS, identity_folder
from tests.tiny_models import tiny_hunyuan_folder, tiny_recipe, tiny_wan_folder


def around_the_face(model: IdentityReward, picture: np.ndarray) -> np.ndarray:
    """Return the left, top, right and bottom margins around the face, as fractions of the face's size."""
    (x1, y1, x2, y2) = model.detect(picture)[0].box
    (height, width) = picture.shape[:2]
    return np.array([x1, y1, width - x2, height - y2]) / [x2 - x1, y2 - y1, x2 - x1, y2 - y1]


def pair_of(winner: Clip, loser: Clip) -> Pair:
    return Pair(
        winner.clip_id,
        "ann",
        "P_id",
        0,
        loser.prompt,
        str(loser.text_uri),
        winner.clip_id,
        winner.kind,
        str(winner.latents_uri),
        [0.9, 0.0, 5.0],
        loser.clip_id,
        loser.kind,
        str(loser.latents_uri),
        [0.1, 1.0, 5.0],
    )


@pytest.mark.slow
@pytest.mark.parametrize(("name", "together"), [("hunyuan-480p", False), ("wan-480p", True)])
def test_real_photos_are_trained_on_without_cropping_the_head(name: str, together: bool, tmp_path: Path) -> None:
    """Train on one clip at a time, as when memory is short, or on several clips `together`."""
    make = tiny_wan_folder if name.startswith("wan") else tiny_hunyuan_folder
    recipe = tiny_recipe(
        name,
        make(tmp_path / "video"),
        sampling__height=128,
        sampling__width=224,
        identities__min_photos=2,
        repository__base_clips=1,
        sft__steps=3,
        sft__batch_size=2,
        hpo__steps=1,
        hpo__learning_rate=1e-3,
        hpo__batch_size=2,
        hpo__validate_every=0,
        trainer__precision="float32",
        trainer__gradient_checkpointing=not together,
    )
    run = Run(str(tmp_path / "run"))
    base = base_sha256(recipe)
    run.open(recipe, base)
    faces = IdentityReward.from_pretrained(identity_folder(tmp_path / "faces"))
    sent = [str(PHOTOS / "a1.jpg"), str(PHOTOS / "a2.jpg")]
    ann = check_identity(ManifestRow("ann", sent, consent="form-1"), recipe, faces, None, run.location)
    assert all(warning.endswith("the head is whole") for warning in ann.warnings)  # clips this small have few shapes

    generator = Generator(recipe, run, job="test")
    *photos, moving = generator.make(
        wanted.static_clips(recipe, base, ann) + wanted.base_clips(recipe, base, load_prompts(recipe.prompts), "person")
    )
    shapes = [tuple(read_latents(run.location, str(clip.latents_uri)).shape) for clip in (*photos, moving)]
    assert shapes == [(4, 2, 22, 20), (4, 2, 24, 18), (4, 2, 16, 28)], "176x160 px, 192x144 and the recipe's 128x224"
    for clip, original in zip(photos, sent):
        copy = read_image(run.path(str(clip.photo_uri)))
        height, width = (8 * side for side in read_latents(run.location, str(clip.latents_uri)).shape[2:])
        picture = inflate_photo(copy, recipe.sampling.frames, height, width)
        latents = generator.backbone.encode_video(picture[None])[0]
        assert torch.equal(read_latents(run.location, str(clip.latents_uri)), latents)
        shown = around_the_face(faces, picture[0])
        there = around_the_face(faces, read_image(original))
        assert (shown > np.minimum(there, [0.3, 0.6, 0.3, 0.3]) - 0.05).all(), "hair, ears and chin"

    worker = TrainingWorker(recipe, run, engine="torch")
    masks = wanted.photo_masks(recipe, base, ann)
    sft_on = [{**vars(clip), "mask_uri": masks[clip.clip_id]} for clip in sorted(photos, key=lambda clip: clip.clip_id)]
    worker.train(Training("ann", "sft", 3, examples=sft_on), lambda step, metrics: None)
    run.write("pairs/ann.parquet", [pair_of(photos[0], moving), pair_of(photos[1], moving)], Pair)
    worker.train(Training("ann", "hpo", 1), lambda step, metrics: None)
    logs = [storage.read_table(run.path(training_uri("ann", stage, "log.parquet"))) for stage in ("sft", "hpo")]
    assert [log[-1]["step"] for log in logs] == [3, 1]
    assert logs[1][-1]["loss"] == pytest.approx(np.log(2), abs=1e-5), "policy and reference agree at the first step"
    before, after = (storage.read_bytes(run.path(training_uri("ann", stage, WEIGHTS_FILE))) for stage in ("sft", "hpo"))
    assert before != after
