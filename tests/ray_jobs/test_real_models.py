"""A complete job on photographs, with a real face recogniser and vision-language model, and the face world's video
model.
"""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from magicid.runs.directory import Run
from magicid.schema import ScoredClip
from tests.ray_jobs import job
from tests.real_faces import PHOTOS, identity_folder
from tests.real_vision import vision_folder

pytestmark = pytest.mark.soak  # test_real_people.py and ../rewards/test_real_vision.py run these models in CI

PEOPLE = {"ann": ("a1", "a2"), "bea": ("b1", "b2")}


def test_two_people_are_distinguished_and_trained(tmp_path: Path) -> None:
    rows = [
        {"id": name, "consent": "form-1", "class_word": "woman", "photos": [str(PHOTOS / f"{p}.jpg") for p in photos]}
        for name, photos in PEOPLE.items()
    ]
    people = tmp_path / "people.jsonl"
    out = tmp_path / "run"
    log = tmp_path / "job.log"
    people.write_text("".join(json.dumps(row) + "\n" for row in rows))
    arguments = job.command(
        out,
        people,
        identities__min_photos=2,
        rewards__identity=str(identity_folder(tmp_path / "faces")),
        rewards__detection_size=640,
        rewards__semantics=str(vision_folder()),
        rewards__semantics_question="shows",
        rewards__semantics_frames=1,
        repository__base_clips=1,
        repository__trained_clips=2,
        selection__still_pairs=2,
        selection__static_pairs=0,
        evaluation__clips=0,
    )
    assert job.finish(arguments, log) == 0, log.read_text()[-3000:]
    run = Run(str(out))
    scored = run.read_parts("scored", ScoredClip)
    assert len({clip.semantics_reward for clip in scored if clip.semantics_reward}) > 3, "it sees the clips"
    references = {name: np.array(run.identity(name).references) for name in PEOPLE}
    within = [float(photos[0] @ photos[1]) for photos in references.values()]
    assert min(within) > 0.55 > 0.35 > float((references["ann"] @ references["bea"].T).max())
    assert all(job.adapter_sha256(out, name) for name in PEOPLE)
