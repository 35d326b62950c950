"""A pass rebuilds the tensors of training clips that were removed, and stores none that no training reads."""

from pathlib import Path

import pytest
from PIL import Image

from magicid.clips import wanted
from magicid.runs.directory import Run
from magicid.schema import CANDIDATE_CLIP, EVALUATION_CLIP, TRAINED_CLIP, Clip, Identity
from ray_jobs.clips import passes
from ray_jobs.clips.rows import keep
from ray_jobs.clips.stages import GenerateClips
from tests.tiny_models import tiny_folder, tiny_recipe


@pytest.fixture(scope="module")
def stage(tmp_path_factory):
    folder = tmp_path_factory.mktemp("latents")
    recipe = tiny_recipe("wan-480p", tiny_folder("wan-480p", folder / "model"))
    stage = GenerateClips(recipe, Run(str(folder)), "job")
    stage.generator._use_adapter = lambda clip: None
    return stage


def generate_missing(stage, clips):
    """Do what a pass does, and return the rows of the clips that were not stored."""
    stored = passes.read_stored_results(stage.run, clips)
    rows = list(stage.process([clip for clip in clips if passes.result_key(clip) not in stored]))
    for row in rows:
        assert row.error is None
        keep(stage.run, [row])
    return rows


def sampled(name, kind, **columns):
    return Clip(32 * name, kind, "ada", "sft", "p", "a person nods", 0, adapter_sha256="adapter", **columns)


@pytest.mark.parametrize("column", ["latents_uri", "text_uri", "still_uri"])
def test_only_the_clip_with_a_missing_tensor_is_rebuilt(stage, column):
    Image.new("RGB", (48, 32)).save(stage.run.path("photo.png"))
    (photo,) = wanted.static_clips(stage.recipe, "base", Identity("ada", "", ["photo.png"], "woman"))
    trained = sampled("a", TRAINED_CLIP, still_uri=f"personal/ada/{32 * 'a'}-still.safetensors")
    generate_missing(stage, [photo, trained])
    assert generate_missing(stage, [photo, trained]) == []
    clip = trained if column == "still_uri" else photo
    (row,) = stage.generator.make([clip])
    file = Path(stage.run.path(getattr(row, column)))
    size = file.stat().st_size
    file.unlink()
    assert [row.clip_id for row in generate_missing(stage, [photo, trained])] == [clip.clip_id]
    assert file.stat().st_size == size


def test_a_validation_clip_needs_no_latents(stage):
    clip = sampled("b", CANDIDATE_CLIP)
    (row,) = generate_missing(stage, [clip])
    Path(stage.run.path(row.latents_uri)).unlink()
    assert generate_missing(stage, [clip]) == []


def test_a_held_out_clip_is_stored_and_reused_without_latents(stage):
    clip = sampled("c", EVALUATION_CLIP)
    first, second = stage.process([clip, clip])
    assert [file.suffix for file in Path(stage.run.path("personal/ada")).glob(f"{clip.clip_id}*")] == [".mp4"]
    assert (first.attempts, second.attempts) == (1, 0)
    assert second.video_sha256 == first.video_sha256
