"""Hybrid Preference Optimization: move the policy toward winners and away from losers, relative to the frozen SFT
model (paper: AdamW, 5000 steps).

Winner and loser share prompt and noise level, and the noise too where they have one shape. Each pair has `noise_draws`
fixed draws; the reference's errors on them are computed at the first visit and kept, so that later visits cost the
policy's passes only.

Beside its pairs, a step may follow the person's face in as many of the adapter's own clips (`training.likeness`): pairs
hold the motion, the recogniser's gradient gives the likeness.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import torch
from torch import Tensor

from magicid import recipe
from magicid.backbones.base import TextEmbeddings, VideoBackbone, stack_text
from magicid.storage import sha256_json
from magicid.training.checkpoint import CheckpointStore, ReferenceErrors
from magicid.training.engine import Engine
from magicid.training.likeness import Followed, levels_with_faces, likeness_gradients, with_decodable_faces
from magicid.training.loop import LogRow, Progress, TrainingResult, noise_levels, to_device, velocity_errors
from magicid.training.lora import POLICY, REFERENCE, LoraState, state_sha256
from magicid.training.loss import HpoLoss, hpo_loss_from_errors
from magicid.training.pairs import PairOrder, PairTensors, Visit, draw_number, draws, visits_of_step

LOGGED = (
    "loss",
    "inside",
    "accuracy",
    "gradient_factor",
    "policy_winner",
    "policy_loser",
    "reference_winner",
    "reference_loser",
)
FOLLOWED = ("likeness", "held")  # logged too where a face is followed: its cosine, the distance to the reference
_SATURATED = 1e-12  # Below this mean gradient factor all pairs are learned, and their gradient may underflow to zero.


class Pairs(Protocol):
    """Where pairs come from; `magicid.training.pairs.PairStore` reads them from a run directory."""

    @property
    def kinds(self) -> dict[str, str]:
        """Pair id -> kind."""

    @property
    def sha256(self) -> str:
        """Hash of which pairs there are."""

    def __getitem__(self, pair_id: str) -> PairTensors:
        """One pair."""


@dataclass(frozen=True)
class PairBatch:
    """B pairs of one micro-batch on the engine's device: all winners have one shape, and all losers."""

    keys: list[str]  # "<pair id>/<draw>"
    winner: Tensor  # (B, C, F, H, W)
    loser: Tensor  # its H and W may be others
    noise: Tensor  # the winner's, and the loser's where it has none of its own
    sigma: Tensor  # (B,)
    text: TextEmbeddings
    weights: Tensor  # (B,): 0 for the repeats that fill up a worker's share
    loser_noise: Tensor | None = None  # where the loser's shape is another

    @property
    def apart(self) -> bool:
        """Whether winners and losers cannot go through the model together."""
        return self.loser_noise is not None


def train_hpo(
    engine: Engine,
    backbone: VideoBackbone,
    pairs: Pairs,
    reference: LoraState,
    settings: recipe.Hpo,
    trainer: recipe.Trainer,
    guidance_scale: float,
    checkpoints: CheckpointStore | None = None,
    *,
    followed: Followed | None = None,
    on_log: Callable[[LogRow], None] = lambda row: None,
    on_step: Callable[[int], None] = lambda step: None,
    validate: Callable[[int], None] = lambda step: None,
) -> TrainingResult:
    """Train the policy from the SFT LoRA, which also is the frozen reference.

    All workers call it alike; the result does not depend on how many there are (to rounding).

    Args:
        reference: the SFT LoRA; its hash is pinned in the first checkpoint.
        guidance_scale: embedded guidance, the one the pairs were sampled with.
        followed: whose face is followed where `settings.likeness` is set.
        on_log: called on the first worker with a row every `trainer.log_every` steps.
        on_step: called on every worker after each step, with the number of steps done.
        validate: called on every worker every `settings.validate_every` steps, the policy active, before the step's
            checkpoint: after a kill it may be called again for a step, never left out.

    Raises:
        NonFiniteLossError: on all workers together; the last checkpoint is kept.
        ReferenceMovedError: a checkpoint was pinned to another reference.
        TrainingError: no pairs, a checkpoint of other settings or pairs, or a step in which no gradient reaches the
            adapter.
        Exception: what loading a pair, `validate` or `on_log` raised on one worker, on all workers together.
    """
    order = PairOrder(pairs.kinds, settings.batch_size, settings.static_share, settings.seed)
    progress = Progress(
        engine,
        checkpoints,
        trainer,
        settings.seed,
        settings_sha256=_settings_sha256(settings, trainer, guidance_scale, pairs, followed),
        reference_sha256=state_sha256(reference),
    )
    engine.set_reference(reference)
    start = progress.begin(
        reference,
        learning_rate=settings.learning_rate,
        weight_decay=settings.weight_decay,
        max_grad_norm=settings.max_grad_norm,
    )

    def shapes(visit: Visit) -> object:
        pair = pairs[visit.pair_id]
        return pair.winner.shape, pair.loser.shape

    levels = levels_with_faces(trainer) if followed else None
    followed = progress.together(partial(with_decodable_faces, followed)) if followed and levels else None
    logged = LOGGED + FOLLOWED if followed else LOGGED
    short_of_memory = trainer.gradient_checkpointing
    for step in range(start, settings.steps):
        began = time.perf_counter()
        sums = torch.zeros(len(logged), dtype=torch.float64)
        for part in progress.together(partial(progress.shares, order.batch(step), shapes)):
            batch = progress.together(partial(load_batch, engine, pairs, part, settings, trainer))
            kept = reference_errors(
                engine, backbone, batch, guidance_scale, progress.reference_errors, short_of_memory=short_of_memory
            )
            loss = pair_gradients(
                engine, backbone, batch, kept, settings, guidance_scale, short_of_memory=short_of_memory
            )
            sums[: len(LOGGED)] += _weighted(loss, batch.weights)
            if not settings.noise_draws:
                progress.reference_errors.clear()  # a fresh draw is never met again
        if followed and levels:
            for own in _shares_followed(progress, followed, settings, step):
                sums[len(LOGGED) :] += likeness_gradients(
                    engine, backbone, followed, own, settings, levels, trainer.shift, guidance_scale
                )
        means = progress.agree(sums / settings.batch_size, step)
        row = dict(zip(logged, means.tolist()))
        norm = engine.step(rate_factor(settings, step), saturated=row["gradient_factor"] < _SATURATED)
        row |= {"gradient_norm": norm, "steps_per_second": 1 / (time.perf_counter() - began)}
        # Before the checkpoint: one that is there says that its validation is done. Every draw of the training has a
        # generator of its own, so that what the validation draws changes nothing.
        if settings.validate_every and (step + 1) % settings.validate_every == 0:
            with torch.no_grad():
                progress.together(partial(validate, step + 1))
        progress.after_step(step + 1, settings.steps, row, on_log)
        on_step(step + 1)
    return progress.result(settings.steps)


def rate_factor(settings: recipe.Hpo, step: int) -> float:
    """What the learning rate of a step (from 0) is multiplied by: it falls to 0 over the last `settings.decay`."""
    falling = settings.decay * settings.steps
    return min(1.0, (settings.steps - step) / falling) if falling else 1.0


def _shares_followed(
    progress: Progress, followed: Followed, settings: recipe.Hpo, step: int
) -> list[list[tuple[Visit, float]]]:
    """Return this worker's micro-batches of the clips for the face-identity loss."""
    visits = visits_of_step(list(followed.clips), settings.batch_size, settings.seed, step)
    return progress.shares(visits, lambda visit: followed.clips[visit.pair_id].latents.shape)


def load_batch(
    engine: Engine, pairs: Pairs, part: list[tuple[Visit, float]], settings: recipe.Hpo, trainer: recipe.Trainer
) -> PairBatch:
    """The pairs of some visits with their draws, on the engine's device."""
    loaded, device = [pairs[visit.pair_id] for visit, _ in part], engine.device
    keys = [(visit.pair_id, draw_number(visit.number, settings.noise_draws)) for visit, _ in part]
    levels = (trainer.shift, trainer.noise_range)
    drawn, loser_noise = draws(settings.seed, keys, loaded[0].winner.shape, *levels), None
    if loaded[0].loser.shape != loaded[0].winner.shape:
        loser_noise = draws(settings.seed, keys, loaded[0].loser.shape, *levels).noise.to(device)
    return PairBatch(
        keys=[f"{pair_id}/{number}" for pair_id, number in keys],
        winner=torch.stack([pair.winner for pair in loaded]).to(device),
        loser=torch.stack([pair.loser for pair in loaded]).to(device),
        noise=drawn.noise.to(device),
        sigma=drawn.sigma.to(device),
        text=to_device(stack_text([pair.text for pair in loaded]), device),
        weights=torch.tensor([weight for _, weight in part], device=device),
        loser_noise=loser_noise,
    )


def reference_errors(
    engine: Engine,
    backbone: VideoBackbone,
    batch: PairBatch,
    guidance_scale: float,
    kept: ReferenceErrors,
    *,
    short_of_memory: bool = False,
) -> tuple[Tensor, Tensor]:
    """Return the reference's errors on the winners (B,) and losers (B,). Missing ones are computed and added to `kept`.

    If one worker has to compute, all do, in equally many passes: under ZeRO-3 every pass needs all workers.

    Args:
        short_of_memory: the value that `pair_gradients` gets. The reference must see the clips in the same batches as
            the policy, because rounding depends on the batch, and beta turns that difference into a random preference.
    """
    # Errors from one batch layout, such as those in an older checkpoint, are not valid for the other layout.
    keys = [f"{key}/alone" for key in batch.keys] if short_of_memory else batch.keys
    wanted = [float(any(key not in kept for key in keys)), float(short_of_memory or batch.apart)]
    missing, apart = (engine.sum_over_workers(torch.tensor(wanted)) > 0).tolist()
    if missing:
        engine.use(REFERENCE)
        try:
            with torch.no_grad():
                winner, loser = _both_errors(engine, backbone, batch, guidance_scale, apart=apart)
        finally:
            engine.use(POLICY)
        for key, *both in zip(keys, winner.tolist(), loser.tolist()):
            kept.setdefault(key, (both[0], both[1]))
    values = torch.tensor([kept[key] for key in keys], device=engine.device)
    return values[:, 0], values[:, 1]


def pair_gradients(
    engine: Engine,
    backbone: VideoBackbone,
    batch: PairBatch,
    reference: tuple[Tensor, Tensor],
    settings: recipe.Hpo,
    guidance_scale: float,
    *,
    short_of_memory: bool,
) -> HpoLoss:
    """Add the gradient of a micro-batch to the engine's sum: HPO loss plus anchor * beta * (winner error).

    Short of memory, one pair at a time, winner and loser are differentiated one after the other, so that the
    activations of one clip live at a time: with g the gradient of an error, that of the pair's loss is
    0.5 beta sigma(-inside) (g_winner - g_loser), and its weight is known by then.
    """
    scale = engine.world_size / settings.batch_size
    anchor = settings.anchor * settings.beta
    if not short_of_memory:
        winner, loser = _both_errors(engine, backbone, batch, guidance_scale, apart=batch.apart)
        loss = hpo_loss_from_errors(winner, loser, *reference, beta=settings.beta)
        engine.backward(((loss.per_pair + anchor * winner) * batch.weights).sum(), scale)
        return loss
    winner = _error(engine, backbone, batch, guidance_scale, winner=True)
    winner_gradients = engine.gradients(winner.sum())
    loser = _error(engine, backbone, batch, guidance_scale, winner=False)
    loser_gradients = engine.gradients(loser.sum())
    loss = hpo_loss_from_errors(winner.detach(), loser.detach(), *reference, beta=settings.beta)
    weight = 0.5 * settings.beta * float(loss.gradient_factor)
    scale *= float(batch.weights)
    engine.accumulate(winner_gradients, scale * (weight + anchor))
    engine.accumulate(loser_gradients, -scale * weight)
    return loss


def _error(engine: Engine, backbone: VideoBackbone, batch: PairBatch, guidance_scale: float, *, winner: bool) -> Tensor:
    """Velocity error (B,) of one side under the active adapter."""
    clean, noise = batch.winner, batch.noise
    if not winner:
        clean, noise = batch.loser, batch.noise if batch.loser_noise is None else batch.loser_noise
    return velocity_errors(engine, backbone, clean, noise, batch.sigma, batch.text, guidance_scale)


def _both_errors(
    engine: Engine, backbone: VideoBackbone, batch: PairBatch, guidance_scale: float, *, apart: bool
) -> tuple[Tensor, Tensor]:
    """Velocity errors (B,) of winners and losers under the active adapter: in one forward pass of 2 B clips, or
    `apart` in two."""
    if apart:
        winner, loser = (_error(engine, backbone, batch, guidance_scale, winner=side) for side in (True, False))
        return winner, loser
    clean, noise = torch.cat([batch.winner, batch.loser]), torch.cat([batch.noise, batch.noise])
    sigma, text = torch.cat([batch.sigma, batch.sigma]), stack_text([batch.text, batch.text])
    both = velocity_errors(engine, backbone, clean, noise, sigma, text, guidance_scale)
    winner, loser = both.split(len(batch.keys))
    return winner, loser


def _weighted(loss: HpoLoss, weights: Tensor) -> Tensor:
    """Weighted sums over the micro-batch of what is logged, in the order of LOGGED, float64 on the CPU."""
    columns = [loss.per_pair if name == "loss" else getattr(loss, name) for name in LOGGED]
    return (torch.stack([column.detach().double() for column in columns]) * weights.double()).sum(1).cpu()


def _settings_sha256(
    settings: recipe.Hpo, trainer: recipe.Trainer, guidance_scale: float, pairs: Pairs, followed: Followed | None
) -> str:
    new = {"likeness": settings.likeness, "hold": settings.likeness, "decay": settings.decay}
    unused = [key for key, used in new.items() if not used]  # a training from before them goes on
    return sha256_json(
        {
            "hpo": settings.model_dump(mode="json", exclude={"steps", "validate_every", "validation_clips", *unused}),
            **noise_levels(trainer),
            "guidance_scale": guidance_scale,
            "pairs": pairs.sha256,
            **({"followed": list(followed.clips)} if followed else {}),
        }
    )
