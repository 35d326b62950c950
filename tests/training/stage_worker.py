"""A worker process that runs the same training steps with every ZeRO stage.

Run it as `python stage_worker.py RANK WORLD_SIZE FOLDER STAGES`. Rank 0 writes `<stage>.safetensors` to the folder,
with the LoRA after the first step and after the last step.
"""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
import safetensors.torch
import torch
import torch.distributed as dist
from tiny_backbone import (
    LORA,
    PHOTOS,
    MemoryPairs,
    TinyBackbone,
    followed,
    hpo_settings,
    tiny_text,
    trainer_settings,
)
from torch import Tensor

from magicid import recipe
from magicid.errors import NonFiniteLossError, StorageError, TrainingError
from magicid.training import lora
from magicid.training.engine import Engine
from magicid.training.engines import create_engine
from magicid.training.pairs import PairTensors
from magicid.training.sft import train_sft
from tests.training.hpo_round import train_round

STEPS = 3


def reference_for(engine: Engine) -> lora.LoraState:
    """Return an SFT LoRA whose B matrices are not zero."""
    state = lora.initial_state(engine.shapes, 5)
    random = torch.Generator().manual_seed(1)
    return {n: t if ".lora_A." in n else 0.1 * torch.randn(t.shape, generator=random) for n, t in state.items()}


def settings() -> recipe.Hpo:
    """Return HPO settings that reuse a cached draw, with a batch size that does not divide evenly over two workers."""
    return hpo_settings(
        steps=STEPS, batch_size=3, noise_draws=1, anchor=0.1, weight_decay=0.01, likeness=2.0, hold=0.5, decay=0.5
    )


def logged(stage: str, row: dict[str, float]) -> dict[str, Tensor]:
    """Return the losses and the gradient norms of a log row, which do not depend on the number of workers either."""
    names = [name for name in row if name.endswith(("loss", "norm", "winner", "loser", "likeness"))]
    return {f"log/{stage}/{name}": torch.tensor(row[name]) for name in names}


def train(kind: str, stage: int, checkpointing: bool) -> dict[str, Tensor]:
    """Train several times on one engine, with a failing identity in between, and return the LoRAs and AdamW moments."""
    backbone = TinyBackbone()
    trainer = trainer_settings(zero_stage=stage, gradient_checkpointing=checkpointing)
    engine = create_engine(backbone.transformer, backbone.lora_target_modules(), LORA, trainer, kind=kind, device="cpu")
    if kind == "deepspeed" and engine.world_size > 1:
        assert engine._deepspeed.zero_optimization_stage() == stage
    reference = reference_for(engine)
    one_step = settings().model_copy(update={"steps": 1})
    first = train_round(engine, backbone, MemoryPairs(2, 3), reference, one_step, trainer, 6.0, faces=followed())
    photos = photos_of_other_shapes(engine, backbone, reference, trainer)
    guided = with_motion_guidance(engine, backbone, reference, trainer)
    try:
        broken = MemoryPairs(2, 3, broken={"dy0", "dy1", "dy2"})
        train_round(engine, backbone, broken, lora.initial_state(engine.shapes, 9), settings(), trainer, 6.0)
    except NonFiniteLossError:
        pass
    else:
        raise AssertionError("a NaN winner did not stop the training")
    result = train_round(engine, backbone, MemoryPairs(2, 3), reference, settings(), trainer, 6.0, faces=followed())
    adam = engine.adam_state()
    assert adam.step == STEPS
    tensors = photos | guided | {f"first/{n}": t for n, t in first.lora_state.items()}
    tensors |= {f"last/{n}": t for n, t in result.lora_state.items()}
    tensors |= logged("hpo", result.history[0])
    tensors |= {f"exp_avg/{n}": t for n, t in adam.exp_avg.items()}
    tensors |= {f"exp_avg_sq/{n}": t for n, t in adam.exp_avg_sq.items()}
    # Exporting and reloading the state must not change it.
    engine.reset(result.lora_state, adam, learning_rate=1e-3, weight_decay=0.0)
    reloaded = engine.adam_state()
    assert reloaded.step == STEPS
    assert all(torch.equal(reloaded.exp_avg_sq[n], t) for n, t in adam.exp_avg_sq.items())
    assert all(torch.equal(engine.lora_state()[n], t) for n, t in result.lora_state.items())
    return tensors


def photos_of_other_shapes(
    engine: Engine, backbone: TinyBackbone, reference: lora.LoraState, trainer: recipe.Trainer
) -> dict[str, Tensor]:
    """Run SFT on photos of three shapes, without masks and with one, and HPO on winners of those shapes."""
    clips = {f"photo{n}": torch.randn(s, generator=torch.Generator().manual_seed(n)) for n, s in enumerate(PHOTOS)}
    texts = {name: tiny_text("a") for name in clips}
    sft = recipe.Sft(steps=1, learning_rate=1e-2, batch_size=3)
    tensors = {f"sft/{n}": t for n, t in train_sft(engine, backbone, clips, texts, sft, trainer).lora_state.items()}
    masked = train_sft(engine, backbone, clips, texts, sft, trainer, masks={"photo1": torch.ones(8, 8).tril()})
    tensors |= logged("sft", masked.history[0])
    tensors |= {f"masked/{n}": t for n, t in masked.lora_state.items()}
    pairs = MemoryPairs(3, 2, photos=PHOTOS)
    one_step = settings().model_copy(update={"steps": 1, "batch_size": 5})
    result = train_round(engine, backbone, pairs, reference, one_step, trainer, 6.0)
    return tensors | {f"hpo/{n}": t for n, t in result.lora_state.items()}


def with_motion_guidance(
    engine: Engine, backbone: TinyBackbone, reference: lora.LoraState, trainer: recipe.Trainer
) -> dict[str, Tensor]:
    """Run a step with pairs and one without, with the face-identity loss and then with the hold loss alone."""
    tensors = {}
    for name, likeness in (("face", 2.0), ("hold", 0.0)):
        sparse = settings().model_copy(update={"steps": 2, "pair_every": 2, "motion_guidance": 2, "likeness": likeness})
        result = train_round(
            engine, backbone, MemoryPairs(), reference, sparse, trainer, 6.0, faces=followed(), motion_weight=1.5
        )
        tensors |= {f"{name}/{n}": t for n, t in result.lora_state.items()}
    return tensors


class PairsFailingOnRankOne(MemoryPairs):
    """Pairs whose storage fails on rank 1 only."""

    def __getitem__(self, pair_id: str) -> PairTensors:
        if dist.get_rank() == 1:
            raise StorageError(f"cannot read {pair_id}", "look")
        return super().__getitem__(pair_id)


def stop_together() -> None:
    """Check that an error on one worker, while loading a pair or during validation, stops both workers."""
    backbone = TinyBackbone()
    trainer = trainer_settings()
    engine = create_engine(
        backbone.transformer, backbone.lora_target_modules(), LORA, trainer, kind="torch", device="cpu"
    )

    def fail_to_write(_: int) -> None:
        if engine.rank == 0:
            raise StorageError("cannot write the clip", "look")

    validating = settings().model_copy(update={"validate_every": 1})
    for pairs, message in ((PairsFailingOnRankOne(), "cannot read"), (MemoryPairs(), "cannot write the clip")):
        try:
            train_round(
                engine, backbone, pairs, reference_for(engine), validating, trainer, 6.0, validate=fail_to_write
            )
        except StorageError as error:
            if message not in error.problem:
                raise
        else:
            raise AssertionError(f"nothing stopped worker {engine.rank}")
    backbone.transformer.proj_out.register_forward_hook(lambda module, args, output: output.detach())
    with pytest.raises(TrainingError, match="no gradient reached the adapter"):
        train_round(engine, backbone, MemoryPairs(), reference_for(engine), settings(), trainer, 6.0)
    assert [float(x) for x in engine.sum_over_workers(torch.ones(2))] == [2.0, 2.0]  # The workers are still in sync.


def main() -> None:
    rank = int(sys.argv[1])
    world_size = int(sys.argv[2])
    folder = Path(sys.argv[3])
    stages = sys.argv[4]
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=world_size)
    for stage in map(int, stages):
        tensors = train("deepspeed", stage, checkpointing=False)
        if rank == 0:
            safetensors.torch.save_file(tensors, folder / f"{stage}.safetensors")
    assert "torch._inductor.compile_fx" not in sys.modules, "importing torch's compiler delays training by seconds"
    tensors = train("torch", 0, checkpointing=True)
    if rank == 0:
        safetensors.torch.save_file(tensors, folder / "torch.safetensors")
    stop_together()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
