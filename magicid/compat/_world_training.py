"""The functions with which version 0.1.0 trained and exported the tiny networks for cartoon faces (the face world)."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from diffusers import AutoencoderKLHunyuanVideo
from torch import Tensor, nn

from magicid.world.text_encoders import train_text_encoders
from magicid.world.training import vae, video
from magicid.world.training._moving_average import MovingAverage
from magicid.world.training._video_metrics import measure_model
from magicid.world.training.loop import choose_device, written_whole


class Ema(MovingAverage):
    """An exponential moving average of a module's state, which the caller updates and applies."""

    @property
    def shadow(self) -> dict[str, Tensor]:
        """The averaged tensors."""
        return self.state

    def copy_to(self, model: nn.Module) -> None:
        """Overwrite the model's state with the average."""
        model.load_state_dict(self.state)

    @contextmanager
    def applied(self, model: nn.Module) -> Iterator[None]:
        """Give the model the averaged state inside the block, and restore its own state afterwards."""
        original = copy.deepcopy(model.state_dict())
        self.copy_to(model)
        try:
            yield
        finally:
            model.load_state_dict(original)


def refine(folder: Path, work: Path, device: str = "auto", steps: int = vae.STEPS) -> dict[str, float]:
    """Train the decoder of the VAE in `folder`, save it there, and return its metrics."""
    torch_device = choose_device(device)
    model = AutoencoderKLHunyuanVideo.from_pretrained(folder).to(torch_device).eval()
    vae.train_decoder(model, vae.training_pieces(torch_device), work, steps, torch_device)
    with written_whole(folder) as temporary:
        model.half().save_pretrained(temporary)
        vae.forget_origin(temporary)
    return vae.measure(AutoencoderKLHunyuanVideo.from_pretrained(folder))


def export_checkpoint(out: Path, work: Path, phase: str = "transformer") -> int:
    """Write the pipeline of an unfinished training, and return its step. `phase` is `transformer` or `guidance`."""
    checkpoint = torch.load(work / phase / "checkpoint.pt", map_location="cpu", weights_only=True)
    transformer = video.make_transformer()
    transformer.load_state_dict(checkpoint["average"])
    autoencoder = AutoencoderKLHunyuanVideo.from_pretrained(work / "vae_out")
    video.export_pipeline(out, autoencoder, train_text_encoders(work, "cpu"), transformer)
    return int(checkpoint["step"])


def measure(folder: Path, classifier: Path | None = None, clips: int = 128, **options: Any) -> dict[str, float]:
    """Evaluate the pipeline in `folder`, with the classifier in another folder and with other sampling options."""
    return measure_model(folder, classifier, clips, **options)
