"""Which settings a job enables after it ran out of GPU memory. ../simulated_gpu/test_smaller_card.py runs models.

`recover(recipe, stage)` enables the next setting that saves memory without changing results, and returns whether there
was one. `apply` adds the enabled settings to a recipe. A new `MemoryFallback` on the same run stands for a resumed job.
"""

import pytest
import torch

from magicid import recipe
from magicid.models.out_of_memory import TRAINING_GIB, explain_out_of_memory, training_stage
from magicid.runs import layout
from magicid.runs.directory import Run
from magicid.schema import TRAINED_CLIP, Clip
from ray_jobs.clips import passes
from ray_jobs.runtime.memory_fallback import FILE, MemoryFallback

SETTINGS = recipe.load("wan-480p")
SMALL_HOST = SETTINGS.with_overrides({"memory.host_gib": 8})  # It has no room for streamed weights.
TEXT, ACTIVATIONS, WHOLE_GPU = "memory.offload_text_encoder", "memory.offload_activations", "resources.generator.gpus"
TRAINING, GENERATION = "memory.stream_for_training", "memory.stream_for_generation"


@pytest.fixture
def run(tmp_path):
    return Run(str(tmp_path))


@pytest.mark.parametrize(
    ("stage", "keys"),
    [
        ("decoding", [TEXT, WHOLE_GPU]),
        ("training", [ACTIVATIONS]),
        ("steering", [ACTIVATIONS, TEXT]),
        ("semantics", ["resources.semantics.gpus"]),
        ("evaluation", ["resources.motion.gpus"]),
        ("identity", []),
    ],
)
def test_each_lossless_setting_is_enabled_and_reported_once_and_remembered(run, stage, keys):
    lines = []
    fallback = MemoryFallback(run, lines.append)
    while fallback.recover(failed := fallback.apply(SMALL_HOST), stage):
        assert fallback.recover(failed, stage), "a second process that failed in the same way also retries"
    assert [line.partition("=")[0].split()[-1] for line in lines] == keys
    assert failed.content_sha256 == SETTINGS.content_sha256
    assert MemoryFallback(run, print).apply(SMALL_HOST) == failed


@pytest.mark.parametrize("stage", ["sft", "hpo"])
@pytest.mark.parametrize(("training_gib", "keys"), [(76, [TRAINING_GIB, ACTIVATIONS]), (0, [ACTIVATIONS])])
@pytest.mark.parametrize("given", [(), (TRAINING_GIB,)])
def test_a_training_that_runs_out_of_memory_first_gives_up_its_kept_activations(run, stage, training_gib, keys, given):
    planned = SMALL_HOST.with_overrides({TRAINING_GIB: training_gib})
    lines = []
    fallback = MemoryFallback(run, lines.append, given)
    while fallback.recover(failed := fallback.apply(planned), training_stage(stage, failed)):
        assert MemoryFallback(run, print).apply(planned).memory.training_gib == 0
    assert [line.partition("=")[0].split()[-1] for line in lines] == keys


@pytest.mark.parametrize(("stage", "key"), [("training", TRAINING), ("generation", GENERATION)])
def test_weights_are_then_streamed_a_quarter_at_a_time_and_only_for_this_job(run, stage, key):
    planned = SETTINGS.with_overrides({TEXT: True, ACTIVATIONS: True, WHOLE_GPU: 1, key: 0.4})
    lines = []
    fallback = MemoryFallback(run, lines.append)
    while fallback.recover(failed := fallback.apply(planned), stage):
        assert fallback.recover(failed, stage), "a second process that failed in the same way also retries"
    assert [line.partition(f"{key}=")[2].partition(",")[0] for line in lines] == ["0.65", "0.9", "1.0"]
    assert all("copying the streamed weights adds an estimated" in line for line in lines)
    assert failed.content_sha256 == SETTINGS.content_sha256
    assert MemoryFallback(run, print).apply(planned) == planned


def test_sft_raises_its_own_share(run):
    planned = SETTINGS.with_overrides({ACTIVATIONS: True, TRAINING: 0.7, "memory.stream_for_sft": 0.5})
    fallback = MemoryFallback(run, print)
    assert fallback.recover(planned, training_stage("sft", planned))
    assert fallback.apply(planned) == planned.with_overrides({"memory.stream_for_sft": 0.75})


def test_compilation_gives_way_to_streaming(run):
    planned = SETTINGS.with_overrides({TEXT: True, WHOLE_GPU: 1})
    compiled = planned.with_overrides({"backbone.compile": True})
    fallback = MemoryFallback(run, print)
    assert fallback.recover(compiled, "generation")
    assert fallback.apply(compiled) == planned.with_overrides({GENERATION: 0.25, "backbone.compile": False})


def test_a_float8_run_does_not_fall_back_to_streaming(run):
    stored = SETTINGS.with_overrides({ACTIVATIONS: True, "backbone.storage_dtype": "float8"})
    assert not MemoryFallback(run, print).recover(stored, "training")


def test_the_users_settings_win_over_new_and_remembered_ones(run):
    assert MemoryFallback(run, print).recover(SETTINGS, "decoding")
    own = SETTINGS.with_overrides({TEXT: False})
    fallback = MemoryFallback(run, print, {WHOLE_GPU, GENERATION})
    assert (fallback.apply(own), fallback.recover(own, "decoding")) == (own, False)
    assert layout.undeclared([FILE]) == []


@pytest.mark.parametrize("text", ["{", "[]", '{"enabled": ["backbone.tile_vae"]}'])
def test_a_damaged_file_changes_nothing(run, tmp_path, text):
    (tmp_path / FILE).write_text(text)
    assert MemoryFallback(run, print).apply(SETTINGS) == SETTINGS


def test_a_scorer_gets_its_own_phase_for_the_unfinished_clips(run, monkeypatch):
    started = []
    generated = []
    finished = []

    def run_phase(phase, _, job, clips):
        pools = [stage.pool for stage in phase.processes[0].stages]
        started.append((pools, len(clips)))
        yield clips[:1]
        if "semantics" in pools[1:]:
            with explain_out_of_memory("semantics", phase.recipe):
                raise torch.OutOfMemoryError
        yield clips[1:]

    monkeypatch.setattr(passes, "_stream_through_pools", run_phase)
    clips = [Clip(f"clip{number}", TRAINED_CLIP, "ada", "sft", "", "", 0) for number in range(3)]
    made = passes.generate_and_score(
        SETTINGS, run, "job", clips, finished.extend, generated.extend, fallback=MemoryFallback(run, print)
    )
    assert started == [(["generator", "motion", "semantics"], 3), (["generator", "motion"], 2), (["semantics"], 2)]
    assert list(made.values()) == generated == finished == clips
