"""A user's first run on one 24 GB GPU: fetch the models of `wan22-5b`, submit the job, and serve its adapter.

small_gpu_run.py says which parts are real.
"""

from __future__ import annotations

import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from magicid import adapters, recipe, storage
from magicid.clips.mp4 import decode_mp4
from magicid.people.segmentation.masks import read_mask
from magicid.runs import stills
from magicid.runs.directory import Run, candidates_uri, pairs_uri, training_uri
from magicid.schema import CANDIDATE_CLIP, STILL_CLIP, TRAINED_CLIP, Candidate, MetricRow, Pair, ScoredClip
from tests.ray_jobs import job
from tests.ray_jobs.small_gpu_run import FRAMES, HEIGHT, SHORT_JOB, WIDTH, fetch_models, running_head, train_alex
from tests.serve.deployed import deployed

pytestmark = pytest.mark.soak  # test_recipes_run.py and test_pools.py cover its stages and its placement

SHIPPED = recipe.load("wan22-5b")
OVERRIDES = {
    "repository.base_clips": 2,
    "repository.trained_clips": SHIPPED.hpo.validation_clips,
    "evaluation.clips": 1,
    "evaluation.quality": "both",  # This adds evaluation clips, and leaves the training as it is.
    "hpo.head_colour": 80,  # The recipe offers this loss, but leaves it off.
}


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the user's working directory, with the recipe's models fetched into `models/`."""
    folder = tmp_path_factory.mktemp("home")
    fetch_models("wan22-5b", folder, tmp_path_factory.mktemp("publishers"))
    return folder


@pytest.fixture(scope="module")
def head(home: Path) -> Iterator[dict[str, str]]:
    with running_head(home) as environment:
        yield environment


@pytest.fixture(scope="module")
def job_output(head: dict[str, str], home: Path) -> str:
    return train_alex("wan22-5b", OVERRIDES, head, home)


def processes(home: Path, event: str) -> set[str]:
    """Return the ids of the processes in which small_gpu/sitecustomize.py observed an event; there must be one."""
    found = {file.suffix for file in (home / "events").glob(f"{event}.*")}
    assert found, f"no process reported the event {event}"
    return found


def test_the_job_chooses_prints_and_applies_the_24_gb_settings(job_output: str, home: Path) -> None:
    assert (
        "Enabled memory.offload_text_encoder=true, memory.offload_activations=true, "
        "backbone.tile_vae=true (changes results) for a GPU with 22 GiB."
    ) in " ".join(job_output.split())
    generators = processes(home, "generator")
    # Only the validation pass loads no text encoder, because all its prompts are stored.
    assert len(generators - processes(home, "offloaded_text_encoder")) == 1 < len(generators)
    assert generators & processes(home, "tiled_decode")
    assert len(processes(home, "trainer") - processes(home, "offloaded_activations")) == 1, "only SFT fits without"
    assert not generators & processes(home, "scorer"), "the video model and the scorers do not fit the GPU together"


@pytest.mark.usefixtures("job_output")
def test_the_run_stores_only_the_choice_that_changes_results(home: Path) -> None:
    stored = tomllib.loads((home / "run" / "recipe.toml").read_text())
    assert stored["backbone"]["tile_vae"] is True
    assert not {"offload_text_encoder", "offload_activations"} & stored.get("memory", {}).keys()


@pytest.mark.usefixtures("job_output")
def test_the_photos_were_masked_and_captioned(home: Path) -> None:
    run = Run(str(home / "run"))
    alex = run.identity("alex")
    assert list(map(bool, alex.masks)) == [True, True], alex.warnings
    assert all(set(read_mask(run.path(uri)).flat) == {0, 128, 255} for uri in alex.masks), "background, body and head"
    unusable = sum("no usable answer" in warning for warning in alex.warnings)  # The model's weights are random.
    assert sum("{class_word}" in caption for caption in alex.captions) + unusable == 2


@pytest.mark.usefixtures("job_output")
def test_every_stage_of_the_method_ran(home: Path) -> None:
    run = Run(str(home / "run"))
    first_photo, second_photo = run.identity("alex").references
    assert sum(a * b for a, b in zip(first_photo, second_photo)) > 0.55, "the real recogniser sees one person"
    clips = [clip for clip in run.read_parts("scored", ScoredClip) if clip.kind == TRAINED_CLIP]
    assert len(clips) == SHIPPED.hpo.validation_clips
    assert all(None not in (clip.embeddings, clip.motion_reward, clip.semantics_reward) for clip in clips)
    hpo_log = storage.read_table(run.path(training_uri("alex", "hpo", "log.parquet")))
    assert [row["step"] for row in hpo_log if -1 <= row["likeness"] <= 1] == [1, 2], "HPO used the face gradient"
    assert any(row["head_colour"] > 0 for row in hpo_log)
    assert job.adapter_sha256(home / "run", "alex") != job.sft_sha256(run, "alex")
    evaluated = run.read_parts("evaluation/alex", MetricRow)
    assert {row.method for row in evaluated if row.error is None} == {"base", "sft", "sft_fast", "hpo", "hpo_fast"}


@pytest.mark.usefixtures("job_output")
def test_the_job_used_the_shipped_rewards_pairs_and_layers(home: Path) -> None:
    run = Run(str(home / "run"))
    assert {clip.definition for clip in run.read_parts("scored", ScoredClip)} == {"acting"}
    assert run.recipe().selection.still_copies == "own"
    still_pairs = [pair for pair in run.read(pairs_uri("alex"), Pair) if pair.loser_kind == STILL_CLIP]
    assert still_pairs
    assert all(pair.loser_id == f"{pair.winner_id}-still" for pair in still_pairs)
    (published,) = adapters.list_versions(run.location, "alex")
    layers = storage.read_arrays(published.weights)
    assert all(any(kind in name for name in layers) for kind in (".attn1.", ".attn2.", ".ffn."))


@pytest.mark.usefixtures("job_output")
def test_the_stills_passed_the_check_and_validation_clips_decided_between_sft_and_hpo(home: Path) -> None:
    run = Run(str(home / "run"))
    last = stills.read(run, "alex")[-1]
    assert last.step == SHORT_JOB["sft.steps"]
    assert last.likeness > run.recipe().sft.min_likeness > 0
    assert sum(clip.kind == CANDIDATE_CLIP for clip in run.read_parts("scored", ScoredClip)) >= 4
    sft, hpo = run.read(candidates_uri("alex"), Candidate)
    assert (sft.chosen, hpo.chosen, hpo.clips) == (False, True, SHIPPED.hpo.validation_clips)


@pytest.mark.usefixtures("job_output")
def test_the_endpoint_serves_the_adapter_on_the_same_gpu(head: dict[str, str], home: Path, tmp_path: Path) -> None:
    run = str(home / "run")
    with deployed(head, home / "head.log", tmp_path, "team-a", recipe="wan22-5b", adapters=run) as endpoint:
        request = {
            "model": "wan22-5b:alex",
            "prompt": "a {class_word} walks on the beach",
            "size": f"{WIDTH}x{HEIGHT}",
            "num_frames": FRAMES,
        }
        standard = endpoint.generate(**request, num_inference_steps=2)
        fast = endpoint.generate(**request, quality="fast")
    (published,) = adapters.list_versions(run, "alex")
    for (video, content), steps in ((standard, 2), (fast, 3)):
        assert (video["lora_version"], video["num_inference_steps"]) == (published.version, steps)
        frames, fps = decode_mp4(content)
        assert (frames.shape, fps) == ((FRAMES, HEIGHT, WIDTH, 3), 24)
    assert processes(home, "replica") <= processes(home, "offloaded_text_encoder") & processes(home, "tiled_decode")
