"""Runs a Wan recipe as a user does on one 24 GB GPU: fetch its models, start Ray, and submit the job for one person.

The photographs, the face models and the segmenter are real. The other models have narrow layers and random weights, in
their published layout, and the GPU is one of Ray's logical GPUs. small_gpu/ holds the stand-ins that this requires.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from magicid import recipe
from magicid.operations.planning.needed_models import model_locations
from tests import real_segmenter
from tests.distillation import write_stand_in
from tests.hub_server import hub_server
from tests.models.download.fetch_command import magicid
from tests.models.download.layouts import publish
from tests.ray_jobs import job, nodes
from tests.real_faces import PHOTOS

STAND_INS = Path(__file__).with_name("small_gpu")
FRAMES, HEIGHT, WIDTH = 5, 160, 288  # The autoencoder uses tiles only for frames with a side of more than 256 pixels.
# These sizes and step counts make the job short. The method, the memory settings and the placement stay as shipped.
SHORT_JOB = {
    "sampling.frames": FRAMES, "sampling.height": HEIGHT, "sampling.width": WIDTH, "sampling.steps": 2,
    "identities.min_photos": 2, "rewards.semantics_frames": 2, "repository.sampling_steps": 0, "stills.steps": 2,
    "stills.count": 1, "sft.steps": 2, "hpo.steps": 2, "trainer.log_every": 1,
    "stills.baseline": False, "identities.outlier_similarity": 0.3,  # Two steps gain nothing, and SFace stands in.
}  # fmt: skip


def fetch_models(name: str, home: Path, publishers: Path) -> None:
    """Fetch a recipe's models into `home/models`, from a hub that serves the folder `publishers`."""
    shipped = recipe.load(name)
    raft = publish(publishers)
    shutil.copytree(real_segmenter.segmenter_folder(), publishers / real_segmenter.MODEL, dirs_exist_ok=True)
    # The hub has no distillation LoRA, so a stand-in is there already.
    video_model = publishers / "Wan-AI" / Path(shipped.backbone.path).name
    write_stand_in(shipped.with_overrides({"backbone.path": str(video_model)}), home / shipped.fast.lora)
    with hub_server(publishers) as server:
        fetched = magicid(server, raft, home, "models", "fetch", "--recipe", name, "--yes")
    assert fetched.returncode == 0, fetched
    # Nor does it have the real AuraFace, so the real SFace takes its place.
    shutil.rmtree(home / "models" / "auraface")
    shutil.copytree(home / "models" / "sface", home / "models" / "auraface")


@contextmanager
def running_head(home: Path, stand_ins: Path = STAND_INS) -> Iterator[dict[str, str]]:
    """Start a Ray head with one GPU, which by default is a logical L4. Yield its clients' environment."""
    (home / "events").mkdir()
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(home)
        patch.setenv("PATH", str(stand_ins), prepend=os.pathsep)
        patch.setenv("PYTHONPATH", os.pathsep.join([str(stand_ins), str(job.ROOT)]), prepend=os.pathsep)
        patch.setenv("MAGICID_TEST_EVENTS", str(home / "events"))
        patch.setenv("COLUMNS", "300")
        with nodes.alone(home, "--num-cpus=8", "--num-gpus=1") as environment:
            patch.undo()
            yield environment


def train_alex(name: str, overrides: dict[str, object], head: dict[str, str], home: Path) -> str:
    """Run the job into `home/run`, and return what it printed."""
    photos = [str(PHOTOS / "a1.jpg"), str(PHOTOS / "a2.jpg")]
    row = {"id": "alex", "owner": "team-a", "consent": "form-1", "class_word": "man", "photos": photos}
    (home / "people.jsonl").write_text(json.dumps(row) + "\n")
    arguments = ["--recipe", name, "--identities", str(home / "people.jsonl"), "--out", str(home / "run")]
    # The job runs in Ray's copy of the checkout, so it needs absolute paths to the models.
    models = {key: str(home / path) for key, path in model_locations(recipe.load(name, overrides)).items()}
    arguments += [f"--{key}={json.dumps(value)}" for key, value in (SHORT_JOB | overrides | models).items()]
    submitted = job.submit(["python", "-m", "ray_jobs.customize", *arguments], head)
    assert submitted.returncode == 0, submitted.stdout[-4000:] + submitted.stderr[-2000:]
    return submitted.stdout
