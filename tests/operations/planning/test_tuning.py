"""`magicid rehearse --tune`: its advice, what it skips, and a run with real compilation.

The command times candidates, each an attention backend with or without compilation, against the default settings. A
trial's `ratios` are the candidate's time divided by the default's, in each of seven rounds.
"""

import os
import signal
import time
from dataclasses import replace

import pytest
import torch
from typer.testing import CliRunner

from magicid import recipe
from magicid.cli import app
from magicid.errors import MagicIDError
from magicid.operations.planning import _tuning as tuning
from magicid.operations.planning._tuning import Candidate, Trial, Work

FACE_WORLD = recipe.load("face-world")
DEFAULT, CUDNN, COMPILED = Candidate(), Candidate("_native_cudnn"), Candidate(compile=True)


def timed(candidate, ratio, spread=0.001, compile_s=0.0):
    """Return a trial whose rounds vary around `ratio`, of a transformer that takes 3 s for a pass."""
    return Trial(candidate, (ratio - spread, ratio + spread) * 3, pass_s=3.0, compile_s=compile_s, setup="one block")


@pytest.mark.parametrize(
    "found",
    [
        [timed(DEFAULT, 1), timed(CUDNN, 0.98)],  # too little to matter
        [timed(DEFAULT, 1), timed(CUDNN, 0.9, spread=0.1)],  # within its own noise
        [timed(DEFAULT, 0.88), timed(CUDNN, 0.9)],  # less than the default differs from itself
        [timed(DEFAULT, 1), timed(Candidate("sage"), 0.5)],
        [timed(DEFAULT, 1), Trial(CUDNN, problem="it crashed")],
    ],
)
def test_nothing_is_recommended_within_the_noise_or_with_other_results(found):
    assert tuning.best(found, Work(1000)) is None


def test_the_largest_saving_is_recommended():
    advice = tuning.best([timed(DEFAULT, 1), timed(COMPILED, 0.8, compile_s=60), timed(CUDNN, 0.9)], Work(1000))
    assert (advice.trial.candidate, advice.saved_s) == (COMPILED, pytest.approx(600)), "a fifth of 1000 passes of 3 s"


def tune(monkeypatch, *results):
    """Return the command's output if it measures these trials."""
    by_candidate = {trial.candidate: trial for trial in results}
    monkeypatch.setattr(tuning, "installed_backends", lambda on_gpu: ["", "flex"])
    monkeypatch.setattr(tuning, "run_in_subprocess", lambda _, candidate, measure: by_candidate[candidate])
    return CliRunner().invoke(app, ["rehearse", "--recipe", "wan-480p", "--tune"]).output


def test_the_command_prints_the_settings_and_their_saving(monkeypatch):
    crashed = Trial(Candidate("flex"), problem="its process crashed")
    output = tune(monkeypatch, timed(DEFAULT, 1), timed(COMPILED, 0.8, compile_s=55), crashed)
    assert "flex: skipped, because its process crashed" in output
    assert "flex, compiled: skipped" in output
    assert "For a job, keep the defaults. It compiles by itself" in output
    assert "60 s per standard video" in output
    assert "compiles for about 330 s, which pays off after 6 videos" in output


def test_a_job_is_told_a_faster_backend_but_never_to_compile(monkeypatch):
    flex = [timed(Candidate("flex"), 0.9), timed(Candidate("flex", compile=True), 0.7)]
    assert "For a job, use --backbone.attention=flex." in tune(
        monkeypatch, timed(DEFAULT, 1), timed(COMPILED, 0.8), *flex
    )


def test_a_backend_that_is_fast_only_when_compiled_is_not_recommended_for_training(monkeypatch):
    flex = replace(timed(Candidate("flex"), 6), training_ratios={"sft": (2, 2), "hpo": (6, 6)})
    compiled_flex = timed(Candidate("flex", compile=True), 0.84)
    output = tune(monkeypatch, timed(DEFAULT, 1), timed(COMPILED, 0.86), flex, compiled_flex)
    assert "200% ± 0% in SFT; 600% ± 0% in HPO" in output
    assert "For a job, keep the defaults. It compiles by itself" in output
    assert "For an endpoint or a large batch, set backbone.attention=flex backbone.compile=true" in output


@pytest.mark.parametrize(
    ("backend", "hpo_ratio", "saved_passes"),
    [("flash", 0.5, 200 + 250), ("flash", 1.1, 200 - 50), ("flash", 1.5, 0), ("_flash_3", 1.5, 200)],
)
def test_a_jobs_saving_counts_the_backward_pass_if_trainers_use_the_backend(backend, hpo_ratio, saved_passes):
    trial = replace(timed(Candidate(backend), 0.8), training_ratios={"sft": (1, 1), "hpo": (hpo_ratio, hpo_ratio)})
    advice = tuning.best([timed(DEFAULT, 1), trial], Work(1000, training_passes={"sft": 100, "hpo": 500}))
    assert (advice.saved_s if advice else 0) == pytest.approx(saved_passes * trial.pass_s)


def test_streamed_weights_are_not_compiled_and_a_failing_default_is_an_error():
    streaming = recipe.load("wan-480p", {"memory.stream_for_generation": 0.5})
    _, compiled = tuning.trials(streaming, [""], lambda _, candidate: timed(candidate, 1))
    assert "streams weights" in compiled.problem
    with pytest.raises(MagicIDError, match="the default settings failed: no kernel"):
        list(tuning.trials(streaming, [""], lambda _, candidate: Trial(candidate, problem="no kernel")))


def crash(settings, candidate):
    os.kill(os.getpid(), signal.SIGKILL)


def hang(settings, candidate):
    time.sleep(600)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("measure", "limit_s", "problem"), [(crash, 300, "crashed with exit code -9"), (hang, 1, "not finish within 1 s")]
)
def test_a_crash_or_a_hang_ends_only_its_candidate(measure, limit_s, problem):
    assert problem in tuning.run_in_subprocess(FACE_WORLD, CUDNN, measure, limit_s).problem


@pytest.fixture
def compare_narrow(monkeypatch):
    """Return a function that tries the backend `_native_math` on a narrow model with a small clip."""
    from magicid.operations.planning import _rehearsal_parts, _tuning_trial

    monkeypatch.setattr(_rehearsal_parts, "shrink_for_cpu", lambda part, costs, flops: narrow(costs))
    monkeypatch.setattr(_tuning_trial, "_LEAST_ROUND_S", 0)
    monkeypatch.setattr(_tuning_trial, "_ROUNDS", 2)
    small = {"sampling.frames": 9, "sampling.height": 96, "sampling.width": 96, "backbone.max_sequence_length": 16}
    return lambda name, changes: _tuning_trial.compare(recipe.load(name, small | changes), Candidate("_native_math"))


@pytest.mark.parametrize(
    "weights",
    [{"backbone.storage_dtype": "float8"}, {"memory.stream_for_training": 0.5, "memory.stream_for_generation": 0.5}],
    ids=["float8", "streamed"],
)
def test_sampling_and_training_are_timed_with_the_settings_of_a_small_gpu(compare_narrow, weights):
    savings = {"memory.offload_text_encoder": True, "memory.offload_activations": True, "backbone.tile_vae": True}
    trial = compare_narrow("wan-trial", {"backbone.dtype": "float32"} | savings | weights)
    assert trial.problem == ""
    assert {stage: len(ratios) for stage, ratios in trial.training_ratios.items()} == {"sft": 2, "hpo": 2}


def test_a_backend_that_needs_more_memory_than_planned_is_skipped(compare_narrow, monkeypatch):
    def peak_gib(model, run):
        return 14.0 if model.backbone.recipe.backbone.attention else 2.0

    monkeypatch.setattr("magicid.operations.planning._tuning_trial._Model.peak_gib", peak_gib)
    trial = compare_narrow("wan-trial", {"backbone.dtype": "float32"})
    assert trial.problem == "it needs 12.0 GiB more GPU memory than the default"


@pytest.mark.parametrize("name", ["wan-trial", "hunyuan-480p"])
@pytest.mark.parametrize(("flaw", "problem"), [(None, ""), ("scale", "its output differs"), ("detach", "its gradient")])
def test_in_bfloat16_a_wrong_kernel_is_skipped_but_rounding_is_not(compare_narrow, monkeypatch, name, flaw, problem):
    from diffusers.models.attention_dispatch import _AttentionBackendRegistry

    from magicid.models.backbones import attention

    def kernel(query, key, value, **options):
        query, key, value = (tensor.transpose(1, 2).float() for tensor in (query, key, value))
        scores = query @ key.mT / query.shape[-1] ** 0.5 * (0.5 if flaw == "scale" else 1)
        output = (scores.softmax(-1) @ value).transpose(1, 2).to(torch.bfloat16)
        return output.detach() if flaw == "detach" else output

    registry = _AttentionBackendRegistry._backends
    monkeypatch.setitem(registry, "_native_math", registry["_native_math"])  # This restores the real one afterwards.
    monkeypatch.setitem(attention._REPLACEMENTS, "_native_math", kernel)
    trial = compare_narrow(name, {})
    assert trial.problem.startswith(problem)
    assert bool(trial.problem) == bool(flaw)


def narrow(costs):
    """Return the costs of the same model with two attention heads of the real size, and narrow other layers."""
    smaller = {"num_attention_heads": 2, "ffn_dim": 256, "mlp_ratio": 1.0, "text_dim": 64, "text_embed_dim": 64}
    transformer = {key: smaller.get(key, value) for key, value in costs.sizes.transformer.items()}
    return replace(costs, sizes=replace(costs.sizes, transformer=transformer))


@pytest.mark.slow
def test_a_candidate_is_really_compiled_in_its_own_process():
    from magicid.operations.planning._tuning_trial import compare

    trial = tuning.run_in_subprocess(FACE_WORLD, COMPILED, compare)
    assert trial.problem == ""
    assert len(trial.ratios) == 7
    assert trial.compile_s > 10 * trial.pass_s, "compiling takes seconds, and a pass of this model milliseconds"
