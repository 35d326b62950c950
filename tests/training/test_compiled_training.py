"""Compiled training gives the uncompiled results, with a fixed number of compilations, or else falls back safely."""

from __future__ import annotations

import pytest
import torch
from torch._dynamo import lookup_backend
from torch._dynamo.backends.common import aot_autograd
from torch._dynamo.utils import counters

from magicid.models.backbones import compilation_check, compiling
from magicid.training import lora
from magicid.training.checkpoint import CheckpointStore
from magicid.training.step_kinds import KeptBlocks
from magicid.utils.slowdowns import SLOWDOWN
from tests.compilers import fresh_compiler  # noqa: F401 (pytest finds fixtures by name)
from tests.tiny_models import DEVICE
from tests.training.tiny_people import MODELS, TinyTrainer, column

pytestmark = [pytest.mark.slow, pytest.mark.gpu]
BFLOAT16 = {"backbone__dtype": "bfloat16", "trainer__precision": "bfloat16"}


def slowdowns(caplog):
    return [message for message in caplog.messages if message.startswith(SLOWDOWN)]


def assert_same_training(result, expected, tolerance=1e-3):
    for name in ("loss", "gradient_norm"):
        assert column(result, name) == pytest.approx(column(expected, name), rel=tolerance)


@pytest.mark.parametrize("name", MODELS)
def test_compiled_blocks_train_everyone_with_the_same_few_graphs(folders, name, caplog, monkeypatch):
    monkeypatch.setattr(compilation_check, "MAX_TOKENS", 5)
    plain = TinyTrainer(name, folders, backbone__compile=False)
    compiled = TinyTrainer(name, folders, backbone__compile=True)
    block_classes = len(compiled.backbone.model.blocks)

    for photo_sizes in ([(4, 6), (8, 4), (6, 6)], [(10, 4), (4, 14)]):
        assert_same_training(compiled.sft(6, photo_sizes), plain.sft(6, photo_sizes))
    assert counters["stats"]["unique_graphs"] == 2 * block_classes, "the base model's pass and the adapter's"

    preference = compiled.hpo()
    expected = plain.hpo()
    assert_same_training(preference, expected, tolerance=2e-2)
    assert column(preference, "inside")[1] == pytest.approx(column(expected, "inside")[1], rel=0.1), (
        "after an update, the reference must no longer be the policy"
    )
    assert column(preference, "inside")[0] == 0, "the reference must round exactly as the policy does"
    assert counters["stats"]["unique_graphs"] == 2 * block_classes
    assert not counters["graph_break"]
    assert slowdowns(caplog) == []
    assert compiled.engine.blocks.is_compiled
    assert not plain.engine.blocks.has_compiler


@pytest.mark.parametrize("name", ["wan-480p", "hunyuan-480p"])
def test_compiled_blocks_in_bfloat16_keep_what_fits_and_start_without_a_preference(folders, name, caplog):
    plain = TinyTrainer(name, folders, backbone__compile=False, **BFLOAT16)
    compiled = TinyTrainer(name, folders, backbone__compile=True, **BFLOAT16)
    compiled.engine.blocks.kept_blocks = lambda kind, is_compiled: KeptBlocks(attention=2, whole=1)
    preference = compiled.hpo(1)
    assert column(preference, "inside") == [0]
    assert_same_training(preference, plain.hpo(1), tolerance=5e-2)
    assert counters["stats"]["unique_graphs"] == 2, "one block keeps everything, and the other its attention"
    assert not counters["graph_break"]
    assert slowdowns(caplog) == []


@pytest.mark.xdist_group("deepspeed")
@pytest.mark.parametrize("stage", [1, 2])
def test_compiled_blocks_train_under_zero(folders, stage, monkeypatch, caplog):
    pytest.importorskip("deepspeed")
    from magicid.training.deepspeed_engine import DeepSpeedEngine

    plain = TinyTrainer("wan-480p", folders, backbone__compile=False)
    monkeypatch.setattr(  # A GPU without peers would get the plain engine.
        "magicid.training.engines.Engine", lambda model, **options: DeepSpeedEngine(model, zero_stage=stage, **options)
    )
    compiled = TinyTrainer("wan-480p", folders, backbone__compile=True)
    assert_same_training(compiled.sft(7), plain.sft(7))
    assert_same_training(compiled.hpo(), plain.hpo(), tolerance=2e-2)
    assert compiled.engine.blocks.is_compiled
    assert slowdowns(caplog) == []


def without_a_compiler(graph, inputs):
    raise FileNotFoundError("no C compiler")


def with_a_wrong_output(graph, inputs):
    return lambda *arguments: [1.05 * output for output in graph(*arguments)]


def with_a_wrong_backward(is_wrong):
    def backward_compiler(graph, inputs):
        def run(*arguments):
            return [-each if isinstance(each, torch.Tensor) and is_wrong(each) else each for each in graph(*arguments)]

        return run

    return aot_autograd(fw_compiler=lambda graph, inputs: graph, bw_compiler=backward_compiler)


FAULTS = {
    "compiling failed (FileNotFoundError: no C compiler)": without_a_compiler,
    "a compiled block's output differs from float32 by 5.00%": with_a_wrong_output,
    "a compiled block's input gradient differs": with_a_wrong_backward(lambda gradient: gradient.ndim == 3),
    # Only the LoRA's A has four rows. Its gradient is zero in the first step, because B is.
    "a compiled block's adapter gradient differs": with_a_wrong_backward(lambda gradient: len(gradient) == 4),
}


@pytest.mark.filterwarnings("ignore:Your compiler for AOTAutograd")
@pytest.mark.parametrize("reason", FAULTS)
def test_compiled_blocks_that_fail_their_check_are_never_used(folders, reason, monkeypatch, caplog):
    monkeypatch.setattr(compiling, "COMPILER", FAULTS[reason])
    expected = TinyTrainer("wan-480p", folders, backbone__compile=False, sft__masked=False).hpo()
    trainer = TinyTrainer("wan-480p", folders, backbone__compile=True)
    first_person = trainer.sft()
    second_person = trainer.hpo()

    (warning,) = slowdowns(caplog)
    assert f"the transformer runs uncompiled, because {reason}" in warning
    assert not trainer.engine.blocks.is_compiled
    assert_same_training(first_person, TinyTrainer("wan-480p", folders, backbone__compile=False).sft(), 1e-4)
    assert_same_training(second_person, expected, 1e-4)


def test_compiled_blocks_that_fail_in_the_middle_of_a_pass_keep_the_earlier_blocks_gradient(folders, monkeypatch):
    backends = [lookup_backend("aot_eager"), without_a_compiler]
    monkeypatch.setattr(compiling, "COMPILER", lambda graph, inputs: backends.pop(0)(graph, inputs))
    results = []
    for compile in (True, False):  # HunyuanVideo's second class of blocks fails, after a checkpointed first block.
        trainer = TinyTrainer("hunyuan-480p", folders, backbone__compile=compile)
        trainer.tuning.prepare(trainer.recipe, "sft")
        trainer.engine.reset(None, learning_rate=0.0, weight_decay=0.0)
        inputs = torch.ones(1, 4, 1, 4, 4, device=DEVICE), torch.tensor([0.5]), trainer.text("a man"), 6.0
        results.append(trainer.engine.compute_gradients(trainer.backbone.predict_velocity(*inputs).square().sum()))
    assert backends == []
    assert results[1].any()
    torch.testing.assert_close(*results, rtol=1e-3, atol=1e-5)


def test_compiled_blocks_resume_an_uncompiled_training_and_announce_each_compilation(folders, tmp_path):
    checkpoints = CheckpointStore(str(tmp_path), "hpo")
    plain = TinyTrainer("wan-480p", folders, backbone__compile=False)
    plain.hpo(1, checkpoints=checkpoints)
    announced = []
    compiled = TinyTrainer("wan-480p", folders, backbone__compile=True, on_compile=lambda: announced.append(True))
    resumed = compiled.hpo(2, checkpoints=checkpoints)

    assert_same_training(resumed, plain.hpo(2), tolerance=2e-2)
    assert len(announced) == 2, "before the tracing, and before the backend"
    assert sorted(checkpoints.load().reference_errors) == ["pair/0/alone", "pair/0/alone/compiled"]
    assert not any(
        weight.requires_grad for weight in lora.parameters(compiled.engine.transformer, "reference").values()
    )
