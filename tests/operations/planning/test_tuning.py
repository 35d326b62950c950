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
from magicid.operations.planning._tuning import Candidate, Trial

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
    assert tuning.best(found, passes=1000, processes=1) is None


def test_compilation_must_repay_its_time_in_every_process():
    found = [timed(DEFAULT, 1), timed(COMPILED, 0.8, compile_s=60), timed(CUDNN, 0.9)]
    one_process = tuning.best(found, passes=1000, processes=1)
    # Compilation saves a fifth of 1000 passes of 3 s, and each process compiles twice.
    assert (one_process.trial.candidate, one_process.saved_s) == (COMPILED, pytest.approx(600 - 2 * 60))
    assert tuning.best(found, passes=1000, processes=4).trial.candidate == CUDNN


def test_the_command_prints_the_settings_and_their_saving(monkeypatch):
    results = {
        DEFAULT: timed(DEFAULT, 1),
        COMPILED: timed(COMPILED, 0.8, compile_s=60),
        Candidate("flex"): Trial(Candidate("flex"), problem="its process crashed"),
    }
    monkeypatch.setattr(tuning, "installed_backends", lambda on_gpu: ["", "flex"])
    monkeypatch.setattr(tuning, "run_in_subprocess", lambda _, candidate, measure: results[candidate])
    output = CliRunner().invoke(app, ["rehearse", "--recipe", "wan-480p", "--tune"]).output
    assert "flex: skipped, because its process crashed" in output
    assert "flex, compiled: skipped" in output
    assert "For a job, use --backbone.compile=true." in output
    assert "60 s per standard video. Each new process first compiles for 120 s, which pays off after 3 videos" in output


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


@pytest.mark.parametrize("name", ["wan-trial", "hunyuan-480p"])
@pytest.mark.parametrize(("flaw", "problem"), [(None, ""), ("scale", "its output differs"), ("detach", "its gradient")])
def test_in_bfloat16_a_wrong_kernel_is_skipped_but_rounding_is_not(monkeypatch, name, flaw, problem):
    from magicid.models.backbones import attention
    from magicid.operations.planning import _tuning_trial, rehearsal_parts

    def kernel(query, key, value, **options):
        query, key, value = (tensor.transpose(1, 2).float() for tensor in (query, key, value))
        scores = query @ key.mT / query.shape[-1] ** 0.5 * (0.5 if flaw == "scale" else 1)
        output = (scores.softmax(-1) @ value).transpose(1, 2).to(torch.bfloat16)
        return output.detach() if flaw == "detach" else output

    registry = attention._AttentionBackendRegistry._backends
    monkeypatch.setitem(registry, "_native_math", registry["_native_math"])  # This restores the real one afterwards.
    monkeypatch.setitem(attention._REPLACEMENTS, "_native_math", kernel)
    monkeypatch.setattr(rehearsal_parts, "_for_cpu", lambda part, costs, flops: narrow(costs))
    monkeypatch.setattr(_tuning_trial, "_LEAST_ROUND_S", 0)
    settings = recipe.load(
        name, {"sampling.frames": 9, "sampling.height": 96, "sampling.width": 96, "backbone.max_sequence_length": 16}
    )
    trial = _tuning_trial.compare(settings, Candidate("_native_math"))
    assert trial.problem.startswith(problem)
    assert bool(trial.problem) == bool(flaw)


def narrow(costs):
    """Return the costs of the same model with two attention heads."""
    transformer = {**costs.sizes.transformer, "num_attention_heads": 2}
    if "ffn_dim" in transformer:
        transformer["ffn_dim"] = 1024
    return replace(costs, sizes=replace(costs.sizes, transformer=transformer))


@pytest.mark.slow
def test_a_candidate_is_really_compiled_in_its_own_process():
    from magicid.operations.planning._tuning_trial import compare

    trial = tuning.run_in_subprocess(FACE_WORLD, COMPILED, compare)
    assert trial.problem == ""
    assert len(trial.ratios) == 7
    assert trial.compile_s > 10 * trial.pass_s, "compiling takes seconds, and a pass of this model milliseconds"
