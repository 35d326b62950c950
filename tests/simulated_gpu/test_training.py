"""SFT and HPO through the training worker and DeepSpeed on the simulated GPU, in bfloat16.

SFT fine-tunes a LoRA on photos, and HPO, a variant of Diffusion-DPO, continues on pairs of a winning and a losing clip.
The models are tiny and random. `DEVICE` computes on the CPU but enforces CUDA's rules for devices and types.
"""

import numpy as np
import pytest
import torch

from magicid.models.backbones import load_backbone
from magicid.rewards.head_colours import HeadColours
from magicid.training.checkpoint import CheckpointStore
from magicid.training.hpo import optimize
from magicid.training.losses.base import TrainingContext
from magicid.training.objective import RoundData, build_objective
from magicid.training.own_clips import OwnClip
from magicid.training.pairs import PairTensors
from magicid.training.sft import train_sft
from ray_jobs.training.worker import TrainingWorker
from tests.simulated_gpu.device import DEVICE
from tests.simulated_gpu.inputs import LANDMARKS, MODELS_AND_STORAGE, TARGET_EMBEDDING, bfloat16_recipe
from tests.training.random_pairs import Pairs

TWO_STEPS = {"sft__steps": 2, "hpo__steps": 2, "trainer__checkpoint_every": 1, "trainer__log_every": 1}
CASES = [
    *((name, storage_dtype, 2) for name, storage_dtype in MODELS_AND_STORAGE),
    *(("wan-480p", "", zero_stage) for zero_stage in (0, 1, 3)),
    ("hunyuan-480p", "", 3),
]


@pytest.mark.usefixtures("deepspeed_on_device")
@pytest.mark.parametrize(("name", "storage_dtype", "zero_stage"), CASES)
def test_training_changes_every_tensor_and_resumes_exactly(folders, tmp_path, name, storage_dtype, zero_stage):
    recipe = bfloat16_recipe(
        folders, name, storage_dtype, trainer__zero_stage=zero_stage, hpo__head_colour=1, **TWO_STEPS
    )
    text = load_backbone(recipe, parts=("text",), device=DEVICE).encode_prompts(["a man jumps"])
    worker = TrainingWorker(recipe, None, DEVICE)
    engine = worker.engine
    backbone = worker.backbone
    backbone.hold(len(backbone.model.experts) - 1)
    winner, loser = torch.randn(2, *backbone.latent_shape())
    after_sft = train_sft(
        engine,
        backbone,
        {"photo": winner},
        {"photo": text},
        recipe.sft,
        recipe.trainer,
        masks={"photo": torch.rand(32, 32)},
    ).lora_state

    face_clips = {"clip": OwnClip("clip", winner, text, np.stack([LANDMARKS] * 5))}
    pairs = Pairs(pair=PairTensors("pair", "P_dy", winner, loser, text))
    checkpoints = CheckpointStore(str(tmp_path), "hpo")
    context = TrainingContext(engine, backbone, recipe.hpo, recipe.trainer, 6.0)
    face = worker._likeness, TARGET_EMBEDDING
    data = RoundData(pairs, face_clips, backbone.model.frame_step, lambda: face, 2.0, text, HeadColours.plain_grey)

    def run_hpo():
        return optimize(context, build_objective(context, data), after_sft, checkpoints).lora_state

    uninterrupted = run_hpo()
    (tmp_path / "hpo-00000002.safetensors").unlink()  # The second run resumes after step 1.
    resumed = run_hpo()
    for key, tensor in uninterrupted.items():
        assert not torch.equal(tensor, after_sft[key]), key
        assert torch.equal(tensor, resumed[key]), key
