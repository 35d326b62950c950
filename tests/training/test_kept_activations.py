"""A step recomputes only what its blocks do not keep, and the adapter has the same bits whatever they keep."""

from __future__ import annotations

from collections import Counter

import pytest
from torch.utils._python_dispatch import TorchDispatchMode

from magicid.training import lora
from magicid.training.step_kinds import KeptBlocks, StepKind
from tests.training.tiny_people import MODELS, TinyTrainer


class Kernels(TorchDispatchMode):
    """Counts the forward attention kernels and the frozen layers' products, which alone have a bias."""

    def __init__(self):
        super().__init__()
        self.counts = Counter()

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        name = operator.overloadpacket.__name__
        self.counts["attention" if "scaled_dot_product" in name and "backward" not in name else name] += 1
        return operator(*args, **(kwargs or {}))


def train(trainer, kept_by_kind):
    """Return the adapters' hashes, and the kernels of one SFT step and of one HPO step."""
    trainer.engine.blocks.kept_blocks = lambda kind, is_compiled: kept_by_kind.get(kind, KeptBlocks())
    hashes = [lora.state_sha256(result.lora_state) for result in (trainer.sft(), trainer.hpo())]
    counts = []
    for stage in (trainer.sft, trainer.hpo):
        with Kernels() as kernels:
            stage(1)
        counts.append((kernels.counts["attention"], kernels.counts["addmm"]))
    return hashes, counts


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_kept_blocks_save_their_recomputation_and_change_no_bit(folders, name):
    trainer = TinyTrainer(name, folders, device="cpu", trainer__precision="bfloat16", backbone__dtype="bfloat16")
    attentions = 1 if name.startswith("hunyuan") else 2  # in each of the two blocks
    hashes, (sft, hpo) = train(trainer, {})

    with_attention, counts = train(trainer, {StepKind.FRAME: KeptBlocks(attention=2)})
    assert with_attention == hashes
    assert counts == [(sft[0] - 2 * attentions, sft[1]), hpo], "only SFT keeps attention, and still repeats products"

    mixed, (_, mixed_hpo) = train(trainer, {StepKind.PAIR: KeptBlocks(attention=2, whole=1)})
    whole, (whole_sft, whole_hpo) = train(trainer, {StepKind.PAIR: KeptBlocks(attention=2, whole=2)})
    assert mixed == whole == hashes
    assert whole_sft == sft
    assert mixed_hpo[0] == whole_hpo[0] == hpo[0] - 4 * attentions, "for the winner and the loser"
    assert whole_hpo[1] < mixed_hpo[1] < hpo[1]
