"""Tests for downloading and converting the permissively licensed face models.

The fixture `hub` is a local Hugging Face Hub. `publish_faces` fills it with the YuNet detector, the SFace recogniser
and, in place of AuraFace, a tiny recogniser with 12 outputs. The photos a1 and a2 show one person, b1 and b2 another,
and c and d two more.
"""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import onnx
import pytest

from magicid.errors import BackboneError
from magicid.models.download import sources
from magicid.models.download.face_models import adapt
from magicid.models.download.fetch import fetch
from magicid.models.face_detector import FaceDetector
from magicid.models.record import RECORD
from magicid.rewards.identity import IdentityReward
from tests import real_faces
from tests.hub_server import COMMIT, HubServer
from tests.models.download.layouts import publish_faces
from tests.rewards.folders import recogniser

YUNET = "face_detection_yunet_2023mar.onnx"


def source(name: str) -> sources.Source:
    known_source = sources.find(f"models/{name}")
    assert known_source is not None
    return known_source


@pytest.mark.slow
def test_fetched_models_distinguish_people(hub: HubServer, tmp_path: Path) -> None:
    recogniser(tmp_path / "recogniser.onnx")
    publish_faces(hub.root, tmp_path / "recogniser.onnx")
    hub.error_statuses["api/"] = 404  # Downloading single files needs no file listing.
    fetch(source("sface"), tmp_path / "sface")
    faces = IdentityReward.from_pretrained(tmp_path / "sface")
    boxes, _ = FaceDetector.from_pretrained(tmp_path / "sface").boxes(real_faces.photo("a1"))
    assert np.array_equal(boxes[0, :4], faces.detect(real_faces.photo("a1"))[0].box)
    a1, a2, b1, b2, c, d = (
        faces.detect(real_faces.photo(name))[0].embedding for name in ("a1", "a2", "b1", "b2", "c", "d")
    )
    assert min(a1 @ a2, b1 @ b2) > 0.55
    assert max(one @ other for one in (a1, b1) for other in (c, d)) < 0.3
    record = json.loads((tmp_path / "sface" / RECORD).read_text())
    assert record["origin"] == "opencv/face_recognition_sface and opencv/face_detection_yunet"
    assert record["revision"] == f"{COMMIT} and {COMMIT}"


def test_a_recogniser_that_insightface_can_load_is_not_converted(hub: HubServer, tmp_path: Path) -> None:
    recogniser(tmp_path / "recogniser.onnx")
    publish_faces(hub.root, tmp_path / "recogniser.onnx")
    fetch(source("auraface"), tmp_path / "auraface")
    assert (tmp_path / "auraface" / "glintr100.onnx").read_bytes() == (tmp_path / "recogniser.onnx").read_bytes()
    (tmp_path / "auraface" / YUNET).unlink()
    hub.requests.clear()
    fetch(source("auraface"), tmp_path / "auraface")
    assert [path.rpartition("/")[2] for path in hub.downloads()] == [YUNET]
    assert IdentityReward.from_pretrained(tmp_path / "auraface").dimension == 12


def test_unexpected_model_files_are_rejected(tmp_path: Path) -> None:
    file = next(file for file in real_faces.publish(tmp_path) if file.name == YUNET)
    model = onnx.load(str(file))
    model.graph.input[0].type.tensor_type.shape.dim[2].dim_value = 320
    onnx.save(model, str(file))
    with pytest.raises(BackboneError, match=f"{YUNET} does not have the inputs and outputs"):
        adapt(file)
    file.write_text("no model")
    with pytest.raises(BackboneError, match=f"{YUNET} is not an ONNX model"):
        adapt(file)
