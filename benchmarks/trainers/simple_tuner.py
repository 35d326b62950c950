"""A baseline training step that uses SimpleTuner's Wan transformer, forward pass, SFT loss and Flow-DPO loss.

SimpleTuner is imported from a separate checkout. This repository contains none of its code.
"""

from __future__ import annotations

import tempfile
from types import SimpleNamespace

import torch
from accelerate import Accelerator
from diffusers import FlowMatchEulerDiscreteScheduler
from simpletuner.helpers.distillation.flow_dpo.distiller import FlowDPODistiller
from simpletuner.helpers.models.wan.model import Wan
from simpletuner.helpers.models.wan.transformer import WanTransformer3DModel
from torch import Tensor
from trainers.trainer import BETA, Stage, Start, Trainer, add_lora

from magicid.training.losses.preference import PairBatch


class SimpleTuner(Trainer):
    name = "SimpleTuner"

    def __init__(self, start: Start) -> None:
        with tempfile.TemporaryDirectory() as folder:  # SimpleTuner reads only the scheduler from the model folder.
            FlowMatchEulerDiscreteScheduler().save_pretrained(f"{folder}/scheduler")
            settings = SimpleNamespace(
                model_family="wan",
                model_flavour=Wan.DEFAULT_MODEL_FLAVOUR,
                pretrained_model_name_or_path=folder,
                pretrained_vae_model_name_or_path=folder,
                vae_path=folder,
                flow_schedule_shift=1.0,
                weight_dtype=torch.float32,
                model_type="lora",
                lora_type="standard",
                controlnet=False,
            )
            self.model = Wan(settings, Accelerator(cpu=True))
        self.model.model = WanTransformer3DModel.from_config(start.configuration)
        parameters = add_lora(self.model.model, start)
        self.model.post_model_load_setup()
        dpo = {"model_type": "lora", "norm_type": "mean", "beta": BETA, "auto_beta": False}
        self.distiller = FlowDPODistiller(self.model, config=dpo)
        super().__init__(start, parameters)

    def loss(self, stage: Stage, batch: PairBatch) -> Tensor:
        sigma = batch.sigma.view(-1, 1, 1, 1, 1)
        prepared = {
            "latents": batch.winner,
            "noise": batch.noise,
            "input_noise": batch.noise,
            "sigmas": sigma,
            "timesteps": 1000 * batch.sigma,
            "noisy_latents": (1 - sigma) * batch.winner + sigma * batch.noise,
            "encoder_hidden_states": batch.text["encoder_hidden_states"],
            "conditioning_type": "reference_strict" if stage == "hpo" else None,
            "conditioning_latents": batch.loser,
        }
        output = self.model.model_predict(prepared)
        loss, _ = self.model.loss_with_logs(prepared, output, apply_conditioning_mask=True)
        if stage == "hpo":
            loss, _ = self.distiller.compute_distill_loss(prepared, output, loss)
        return loss
