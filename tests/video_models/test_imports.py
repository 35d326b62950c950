"""Only the operator can make magicid import a video model.

A recipe's `backbone.kind` can name a plugin as `module:NAME`, whose import runs arbitrary code. A recipe that the
operator loads allows that import, as does MAGICID_VIDEO_MODELS. The recipe that is stored in a run's folder and a
person's row in a manifest do not. `passes()` serves here as a call that needs the model.
"""

from __future__ import annotations

import pickle
import sys

import pytest
import torch

from magicid import recipe, storage, video_models
from magicid.errors import BackboneError, RecipeError
from magicid.models.backbones import load_backbone
from magicid.runs.directory import Run
from magicid.training.pairs import first_frames
from magicid.utils import external
from serve.local import with_run_defaults

MODULE = "operators_model"
KIND = f"{MODULE}:MODEL"
SOURCE = """
from magicid.video_models.hunyuan_video import HunyuanVideo

MODEL, LONG_STEP = HunyuanVideo(), HunyuanVideo()
LONG_STEP.frame_step = 6
"""


def forget():
    """Return to the state of a new process."""
    external._allowed.difference_update({path for path in external._allowed if path.startswith(MODULE)})
    sys.modules.pop(MODULE, None)


@pytest.fixture(autouse=True)
def own_recipe(tmp_path, monkeypatch):
    (tmp_path / f"{MODULE}.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "own.toml").write_text(f'extends = "face-world"\n[backbone]\nkind = "{KIND}"\n')
    yield tmp_path / "own.toml"
    forget()


@pytest.fixture
def run(own_recipe, tmp_path):
    stored = Run(str(tmp_path / "run"))
    stored.open(recipe.load(own_recipe), "b" * 64)
    forget()
    return stored


def test_a_stored_recipe_opens_but_imports_nothing(run) -> None:
    assert run.recipe().content_sha256 == storage.read_json(run.path("run.json"))["recipe_sha256"]
    for use in (
        lambda: run.recipe_for("face-world", {}).passes(),
        lambda: pickle.loads(pickle.dumps(run.recipe())).passes(),
        lambda: load_backbone(run.recipe()),
        lambda: with_run_defaults({"adapters": run.location}),  # `magicid serve RUN`
    ):
        with pytest.raises(BackboneError, match=f"MAGICID_VIDEO_MODELS={KIND}"):
            use()
    assert MODULE not in sys.modules


def test_a_manifest_row_imports_nothing() -> None:
    with pytest.raises(RecipeError, match="cannot override"):
        recipe.load("face-world").for_identity({"backbone.kind": KIND})
    assert MODULE not in sys.modules


def test_the_operators_recipe_allows_the_model_also_in_the_workers_that_receive_it(run, own_recipe) -> None:
    sent = pickle.dumps(run.recipe_for(str(own_recipe), {}))
    forget()
    assert video_models.get(pickle.loads(sent).backbone.kind).kind == KIND


def test_the_environment_allows_only_the_models_that_it_lists(run, monkeypatch) -> None:
    monkeypatch.setenv("MAGICID_VIDEO_MODELS", f"other:MODEL, {KIND}")
    assert run.recipe().passes() == recipe.load("face-world").passes()
    with pytest.raises(BackboneError, match="another package"):
        video_models.get(f"{MODULE}:LONG_STEP")


@pytest.mark.parametrize(("name", "problem"), [("MISSING", "cannot import"), ("HunyuanVideo", "not an instance")])
def test_a_wrong_import_path_is_reported(name, problem) -> None:
    with pytest.raises(BackboneError, match=problem):
        recipe.load("face-world", {"backbone.kind": f"{MODULE}:{name}"})


@pytest.mark.parametrize("key", ["sampling.frames", "sft.frames", "stills.frames", "hpo.face_frames"])
def test_frame_counts_follow_the_models_step(key) -> None:
    valid = {"backbone.kind": f"{MODULE}:LONG_STEP", "sampling.frames": 19, "stills.frames": 1, "hpo.face_frames": 0}
    loaded = recipe.load("hunyuan-480p", {**valid, key: 19})
    with pytest.raises(RecipeError, match=rf"{key} = 17 is not possible: must be 6k\+1; the nearest is 19"):
        loaded.with_overrides({key: 17})


def test_training_shortens_clips_by_the_models_step() -> None:
    assert first_frames(torch.zeros(1, 9, 1, 1), 13, frame_step=6).shape[1] == 3
