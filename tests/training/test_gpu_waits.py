"""On CUDA, an SFT step waits for the GPU once, and its CUDA graphs compute what the direct passes do."""

from __future__ import annotations

import warnings

import pytest
import torch

from magicid.models.backbones import compiling
from magicid.training.cuda_graphs import GraphReplay
from magicid.training.stills import denoise
from magicid.utils.slowdowns import SLOWDOWN
from tests.tiny_models import DEVICE
from tests.training.tiny_people import MODELS, TinyTrainer, column

pytestmark = [pytest.mark.gpu, pytest.mark.skipif(DEVICE.type != "cuda", reason="this test needs a GPU with CUDA")]


@pytest.fixture(autouse=True)
def without_inductor(monkeypatch):
    """test_compiled_training.py runs the graphs with Inductor's kernels."""
    torch.compiler.reset()
    monkeypatch.setattr(compiling, "COMPILER", "aot_eager")


@pytest.mark.parametrize("compile", [False, True])
@pytest.mark.parametrize("name", MODELS)
def test_an_sft_step_waits_for_the_gpu_once(folders, name, compile):
    trainer = TinyTrainer(name, folders, backbone__compile=compile, trainer__precision="bfloat16")
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")

        def count_only_the_fifth_step(done):
            torch.cuda.set_sync_debug_mode("warn" if done == 4 else "default")

        trainer.sft(5, [(4, 6)], on_step=count_only_the_fifth_step)
    waits = [f"{each.filename}:{each.lineno}" for each in caught if "synchronizing CUDA operation" in str(each.message)]
    assert len(waits) == 1, waits
    assert trainer.engine.graphs.replays == (4 if compile else 0)


@pytest.mark.parametrize("name", ["wan-480p", "hunyuan-480p"])
def test_graphs_follow_the_photos_the_weights_and_the_next_person(folders, name, monkeypatch):
    trainer = TinyTrainer(name, folders, backbone__compile=True, sft__learning_rate=0.01, stills__steps=1)
    still_text = trainer.backbone.encode_prompts(["a man"])

    def make_a_still(done):
        if done == 7:
            denoise(trainer.engine, trainer.backbone, still_text, [0])

    # Two photos have the same size, but different captions.
    people = [[(4, 6), (8, 4), (6, 6)], [(4, 8), [4, 8]]]
    replayed = [trainer.sft(12, sizes, on_step=make_a_still) for sizes in people]
    assert trainer.engine.graphs.replays >= 19
    monkeypatch.setattr(GraphReplay, "run", lambda self, function, *inputs: function(*inputs))
    for result, sizes in zip(replayed, people):
        direct = trainer.sft(12, sizes)
        for logged in ("loss", "gradient_norm"):
            assert column(result, logged) == pytest.approx(column(direct, logged), rel=1e-3)


def test_a_function_that_waits_runs_without_a_graph(caplog):
    graphs = GraphReplay()
    values = [torch.full((2,), float(number), device=DEVICE) for number in range(4)]
    results = [graphs.run(lambda x: (x * x.sum().item(),), value)[0].tolist() for value in values]
    assert results == [[0, 0], [2, 2], [8, 8], [18, 18]]
    assert graphs.replays == 0
    assert sum(message.startswith(f"{SLOWDOWN}SFT runs without CUDA graphs") for message in caplog.messages) == 1
    assert torch.randn(2, device=DEVICE).isfinite().all(), "the failed capture must leave CUDA usable"
