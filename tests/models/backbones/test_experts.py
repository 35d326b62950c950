"""Models with two experts: training holds one expert in memory, and sampling holds both.

Wan 2.2's expert 0 is the transformer for noise levels from 0.875, and expert 1 that for lower ones. `hold` loads an
expert's weights into the one transformer in memory. The models here are tiny and have random weights.
"""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from magicid.errors import BackboneError
from magicid.models.backbones import load_backbone
from magicid.models.backbones.base import shifted_sigma
from magicid.models.download.preparing import missing_copies
from magicid.training import lora
from tests.tiny_models import tiny_folder, tiny_recipe

NAME = "wan22-480p"


def test_experts_are_swapped_under_the_same_lora(folders: dict[str, Path]) -> None:
    recipe = tiny_recipe(NAME, folders[NAME])
    both = load_backbone(recipe)
    single = load_backbone(recipe, parts=("transformer",), expert=0)
    text = both.encode_prompts(["a man jumps"])
    latents = torch.randn(1, *both.latent_shape(), generator=torch.Generator().manual_seed(0))
    with torch.no_grad():
        expected = {sigma: both.predict_velocity(latents, torch.tensor([sigma]), text, 1.0) for sigma in (0.9, 0.5)}
        lora.attach(single.transformer, single.lora_target_modules(), 4, 8)  # B is zero, so the LoRA has no effect yet.
        for expert, sigma, levels in ((0, 0.9, (0.875, 1.0)), (1, 0.5, (0.0, 0.875)), (0, 0.9, (0.875, 1.0))):
            single.hold(expert)
            assert single.noise_range == levels
            assert torch.equal(single.predict_velocity(latents, torch.tensor([sigma]), text, 1.0), expected[sigma])
    with pytest.raises(ValueError, match="both experts"):
        both.predict_velocity(latents.repeat(2, 1, 1, 1, 1), torch.tensor([0.9, 0.5]), text, 1.0)


def test_an_expert_with_missing_files_is_rejected_and_can_be_reloaded(tmp_path: Path) -> None:
    folder = tiny_folder(NAME, tmp_path)
    backbone = load_backbone(tiny_recipe(NAME, folder), parts=("transformer",), expert=0)
    files = {file: file.read_bytes() for file in (folder / "transformer_2").glob("*.safetensors")}
    for file in files:
        file.unlink()
    with pytest.raises(BackboneError, match="transformer_2 lacks "):
        backbone.hold(1)
    for file, data in files.items():
        file.write_bytes(data)
    backbone.hold(1)
    assert backbone.noise_range == (0.0, 0.875)


def test_a_noise_range_truncates_the_distribution_of_noise_levels() -> None:
    uniform = torch.linspace(0, 1, 100_001, dtype=torch.float64)[1:-1]
    unrestricted = shifted_sigma(uniform, 12.0)
    for low, high in ((0.875, 1.0), (0.0, 0.875)):
        within = shifted_sigma(uniform, 12.0, (low, high))
        assert low - 1e-6 <= within.min() < within.max() <= high + 1e-6
        expected = unrestricted[(unrestricted >= low) & (unrestricted <= high)]
        for share in (0.1, 0.5, 0.9):
            torch.testing.assert_close(within.quantile(share), expected.quantile(share), atol=1e-3, rtol=0)


@pytest.mark.parametrize("has_copy", [False, True])
def test_in_float8_the_trainers_second_expert_equals_the_generators(tmp_path, has_copy):
    folder = tiny_folder("wan22-480p", tmp_path)
    settings = tiny_recipe("wan22-480p", folder, backbone__dtype="bfloat16", backbone__storage_dtype="float8")
    for copy in missing_copies(settings, folder) if has_copy else ():
        copy.write()
    sampled = load_backbone(settings, parts=("transformer",), expert=1).transformer.state_dict()
    trainer = load_backbone(settings, parts=("transformer",), expert=0)
    trainer.hold(1)
    trained = trainer.transformer.state_dict()
    assert any(weight.element_size() == 1 for weight in trained.values())
    assert [name for name, weight in trained.items() if not torch.equal(weight.float(), sampled[name].float())] == []
