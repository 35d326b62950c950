"""Trains the video model of the recipe `demo` on a CPU, by fine-tuning the face world's video model.

The face world is a synthetic dataset of cartoon people, and its video model is a miniature HunyuanVideo.

The transformer learns simpler movements, the decoder learns to draw the transformer's latents, and guidance is then
distilled. The text encoders and the VAE's encoder do not change.
"""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

from diffusers.pipelines.hunyuan_video.pipeline_hunyuan_video import HunyuanVideoPipeline

from magicid.rewards.recogniser import Recogniser
from magicid.world.text_encoders import TextEncoders
from magicid.world.training import video
from magicid.world.training.demo_batches import Batches
from magicid.world.training.demo_clips import Kind, encoded_clips
from magicid.world.training.demo_decoder import train_decoder
from magicid.world.training.demo_transformer import distil_guidance, match_flow

STEPS = 2000
DECODER_STEPS = 1400
GUIDANCE_STEPS = 400
CLIPS: dict[Kind, int] = {"actions": 3200, "continuations": 1200, "photos": 2000}


def train(out: Path, work: Path, device: str, steps: int) -> dict[str, Any]:
    """Fine-tune the pipeline in the folder `video` beside `out`, and save the result to `out`.

    `steps` is the number of flow matching steps. The other phases and the training set are scaled in proportion.
    Training always runs on the CPU, whatever `device` is. See `magicid.world.build.Train` for the other arguments.

    Raises:
        FileNotFoundError: The parts `video` and `identity` have not been built beside `out`.
    """
    if missing := [name for name in ("video", "identity") if not (out.parent / name).is_dir()]:
        raise FileNotFoundError(f"{out.parent} lacks {' and '.join(missing)}; build or copy these parts first")

    def scaled(count: int) -> int:
        return math.ceil(count * steps / STEPS)

    pipeline = HunyuanVideoPipeline.from_pretrained(out.parent / "video")
    transformer = pipeline.transformer.float()
    vae = pipeline.vae.float()
    encoders = TextEncoders(pipeline.tokenizer, pipeline.tokenizer_2)
    encoders.llama = pipeline.text_encoder
    encoders.clip = pipeline.text_encoder_2
    clips = {kind: encoded_clips(kind, scaled(count), vae, work) for kind, count in CLIPS.items()}
    batches = Batches(clips, video.CaptionTable(encoders))

    match_flow(transformer, batches, work / "flow", steps)
    recogniser = Recogniser.from_pretrained(out.parent / "identity")
    train_decoder(vae, transformer, recogniser, batches, work / "decoder", scaled(DECODER_STEPS))
    distil_guidance(transformer, batches, work / "guidance", scaled(GUIDANCE_STEPS))
    video.export_pipeline(out, vae, encoders, transformer)
    return video.measure(out)
