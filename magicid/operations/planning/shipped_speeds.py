"""The speeds that were measured for magicid itself, with random weights at full size. benchmarks/README.md has them."""

from __future__ import annotations

from dataclasses import dataclass

from magicid.operations.planning.cards import Card
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.rehearsal_rows import Row

_SIMILAR_SIZE = 0.15  # A speed applies to frames whose number of tokens differs by at most this fraction.


@dataclass(frozen=True)
class _Speeds:
    """One model's TFLOP/s on one GPU, as `Costs` counts them, uncompiled and compiled. 0 was not measured.

    Attributes:
        sft: the speed on single frames.
        vae: the speed of the VAE, which is never compiled.
    """

    frame_tokens: int
    transformer: tuple[float, float]
    sft: tuple[float, float] = (0.0, 0.0)
    hpo: tuple[float, float] = (0.0, 0.0)
    vae: float = 0.0


_SPEEDS = {  # by GPU, and by the transformer's class, width and number of blocks
    ("H200", "WanTransformer3DModel", 5120, 40): _Speeds(1560, (480, 554), (275, 0), (392, 485), vae=98),
    ("H200", "WanTransformer3DModel", 3072, 30): _Speeds(880, (332, 0)),
    ("H200", "HunyuanVideoTransformer3DModel", 3072, 60): _Speeds(1560, (332, 0)),
}
_PINNED_COPY_GB_S = {"H200": 52.0}


def shipped_rows(costs: Costs, card: Card) -> list[Row]:
    """Return the rows that a rehearsal of the recipe on this GPU model would give, as far as they were measured.

    A training's compiled row follows its uncompiled one.
    """
    recipe = costs.recipe
    size = costs.sizes
    name = (recipe.name, recipe.content_sha256)
    rows = []
    if gb_s := _PINNED_COPY_GB_S.get(card.title):
        rows.append(Row("copy", name, card.title, seconds=1.0, copied_gb=gb_s))
    speeds = _SPEEDS.get((card.title, size.model.transformer, size.width, size.blocks))
    if not speeds or not _runs_as_measured(costs, speeds):
        return rows

    def row(part: str, flops: float, tflops: float, *, is_compiled: bool, uncompiled_s: float = 0.0) -> Row:
        seconds = flops / tflops / 1e12
        return Row(
            part, name, card.title, "", seconds, seconds, tflops, is_compiled=is_compiled, uncompiled_s=uncompiled_s
        )

    forward = costs.forward().total
    uncompiled, compiled = speeds.transformer
    uncompiled_s = forward / uncompiled / 1e12
    rows.append(
        row("transformer", forward, compiled or uncompiled, is_compiled=bool(compiled), uncompiled_s=uncompiled_s)
    )
    if speeds.vae and not recipe.backbone.tile_vae:
        rows.append(row("vae", costs.encoding() + costs.decoding(), speeds.vae, is_compiled=False))
    trainings = [("hpo", costs.hpo_step(), speeds.hpo)]
    if recipe.sft.trained_frames == 1:
        trainings.append(("sft", costs.sft_step(), speeds.sft))
    for part, flops, both in trainings:
        rows += [
            row(part, flops, each, is_compiled=is_compiled) for is_compiled, each in zip((False, True), both) if each
        ]
    return rows


def _runs_as_measured(costs: Costs, speeds: _Speeds) -> bool:
    backbone = costs.recipe.backbone
    frame_tokens, _ = costs.sizes.tokens(costs.recipe, frames=1)
    is_default = backbone.dtype == "bfloat16" and not (backbone.storage_dtype or backbone.attention)
    return is_default and abs(frame_tokens / speeds.frame_tokens - 1) <= _SIMILAR_SIZE
