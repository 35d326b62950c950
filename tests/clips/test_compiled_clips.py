"""A job's compiled generator makes the uncompiled clips, for every adapter and length with the same few graphs."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
import torch
from torch._dynamo.utils import counters
from torch._inductor.runtime.cache_dir_utils import default_cache_dir

from magicid.runs.directory import Run
from tests.compilers import fresh_compiler  # noqa: F401 (pytest finds fixtures by name)
from tests.distillation import with_fast
from tests.models.backbones.random_loras import published_lora
from tests.tiny_models import DEVICE, ROUNDING, tiny_folder, tiny_recipe

# `python -m tests.gpu` also runs without PyAV, which the generator imports.
Generator = pytest.importorskip("magicid.clips.generation").Generator

pytestmark = pytest.mark.slow


def generators(name, folder, **changes):
    """Return an uncompiled and a compiled generator's backbone."""
    recipe = with_fast(tiny_recipe(name, tiny_folder(name, folder / "model"), **changes), folder / "fast")
    recipes = (
        recipe.with_overrides({"repository.quality": "fast", "backbone.compile": each}) for each in (False, True)
    )
    return [Generator(each, Run(str(folder / "run")), job="1", device=str(DEVICE)).backbone for each in recipes]


def assert_same_clip(backbones, frames=5, prompt="a man"):
    plain, compiled = (
        each.with_quality("fast").with_sampling(frames=frames).sample([prompt], [1]) for each in backbones
    )
    torch.testing.assert_close(compiled, plain, atol=10 * ROUNDING, rtol=0)


@pytest.mark.gpu
@pytest.mark.parametrize(
    ("name", "changes"),
    [
        ("wan22-480p", {}),
        ("wan22-5b", {}),
        ("hunyuan-480p", {"backbone__cache": "first-block"}),
    ],
)
def test_compiled_blocks_of_a_generator_serve_every_adapter_and_length(name, changes, tmp_path, caplog):
    backbones = generators(name, tmp_path, **changes)
    graphs = []
    for seed, frames, prompt in ((1, 5, "a man"), (2, 9, "a woman walks"), (3, 17, "a person nods in the snow")):
        for backbone in backbones:
            backbone.load_adapter(published_lora(backbone.recipe, seed=seed, rank=4))
        assert_same_clip(backbones, frames, prompt)
        graphs.append(counters["stats"]["unique_graphs"])
    assert graphs == 3 * [len(backbones[0].model.blocks)]
    assert not [message for message in caplog.messages if "uncompiled" in message]


def test_a_wrong_compiler_leaves_a_generators_clips_unchanged(tmp_path, monkeypatch, caplog):
    def compiler(graph, inputs):
        return lambda *arguments: [0.99 * output for output in graph(*arguments)]

    monkeypatch.setattr("magicid.models.backbones.compiling.COMPILER", compiler)
    assert_same_clip(generators("wan-480p", tmp_path))
    assert sum("output differs from float32 by 1.00%" in message for message in caplog.messages) == 1


@pytest.mark.parametrize("is_own", [True, False])
def test_the_default_cache_is_closed_to_other_users_and_never_theirs(is_own, tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("LOGNAME", "tester")
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    folder = Path(default_cache_dir())
    folder.mkdir(mode=0o755)
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(folder))  # torch sets it in the same way.
    backbones = generators("wan-480p", tmp_path)
    user = os.getuid()
    monkeypatch.setattr(os, "getuid", lambda: user if is_own else user + 1)
    assert_same_clip(backbones)
    assert (folder.stat().st_mode & 0o777 == 0o700) == bool(counters["stats"]["unique_graphs"]) == is_own
    assert ("belongs to another user" in caplog.text) != is_own
