"""A worker that trains alone needs no process group on a GPU, and may skip SFT's gradient checkpointing."""

from unittest import mock

import pytest
import torch

from magicid import recipe
from magicid.models.backbones import load_backbone
from magicid.training.engine import Engine
from magicid.training.engines import create_engine
from magicid.training.sft import train_sft
from tests.tiny_models import tiny_folder, tiny_recipe, wan_transformer


def test_a_single_gpu_worker_gets_the_plain_engine():
    with mock.patch.object(Engine, "_build"):  # It would move the model to the GPU.
        engine = create_engine(wan_transformer(), ["to_q"], recipe.Lora(), recipe.Trainer(), device="cuda:0")
    assert type(engine) is Engine


@pytest.mark.slow
@pytest.mark.parametrize("name", ["wan-480p", "hunyuan-480p"])
def test_single_frames_without_checkpointing_give_the_same_adapter(tmp_path, name):
    steps = {"sft__steps": 4, "sft__pictures": 0.5, "sft__masked": False, "sft__batch_size": 2}
    settings = tiny_recipe(name, tiny_folder(name, tmp_path), **steps)
    backbone = load_backbone(settings)
    data = {"photo": torch.randn(backbone.latent_shape())}, {"photo": backbone.encode_prompts(["a man"])}
    transformer = backbone.transformer
    modules = backbone.lora_target_modules()
    engine = create_engine(transformer, modules, settings.lora, settings.trainer, kind="torch", device="cpu")

    def train(skip):
        checkpoint = transformer._gradient_checkpointing_func
        with mock.patch.object(transformer, "_gradient_checkpointing_func", wraps=checkpoint) as counted:
            result = train_sft(engine, backbone, *data, settings.sft, settings.trainer, skip_checkpointing=skip)
        return result.lora_state, counted.call_count

    (faster, fewer_blocks) = train(skip=True)
    (usual, all_blocks) = train(skip=False)
    assert 0 < fewer_blocks == all_blocks / 2
    torch.testing.assert_close(faster, usual, rtol=0, atol=0)
