"""The training loop of Hybrid Preference Optimization (HPO), a variant of Diffusion-DPO.

HPO moves the trained LoRA (the policy) toward the winners and away from the losers of preference pairs, relative to the
frozen SFT model. The paper uses AdamW for 5000 steps.

The winner and loser of a pair share the prompt and the noise level. If they have the same shape, they also share the
noise. Each pair cycles through `hpo.noise_draws` fixed samples of noise and noise level. The frozen model's errors for
each sample are cached on first use, so only the policy runs when that sample comes up again.

A step can also apply the face-identity loss (`training.likeness`) to as many of the SFT adapter's clips as it has
pairs. The pairs preserve motion, while the face recogniser's gradient improves likeness.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import torch
from torch import Tensor

from magicid import recipe
from magicid.backbones.base import TextEmbeddings, VideoBackbone, stack_text
from magicid.recipe.hashing import Hash
from magicid.storage import sha256_json
from magicid.training.checkpoint import CheckpointStore, ReferenceErrors
from magicid.training.engine import Engine
from magicid.training.likeness import Followed, levels_with_faces, likeness_gradients, with_decodable_faces
from magicid.training.loop import (
    SPEED_COLUMN,
    LogRow,
    Progress,
    TrainingResult,
    noise_levels,
    to_device,
    velocity_errors,
)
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
# Also logged with the face-identity loss: the face cosine and the distance to the reference's velocity.
FOLLOWED = ("likeness", "held")
_LOGGED_AS_SATURATED = 1e-3  # Below this mean gradient factor, a step's pairs teach almost nothing.
_UNDERFLOW = 1e-12  # Below this mean gradient factor all pairs are learned, and their gradient may underflow to zero.
_MEASURED_PAIRS = 32  # The number of pairs on which the reference model's error level is measured.


class Pairs(Protocol):
    """A source of preference pairs. `magicid.training.pairs.PairStore` reads them from a run directory."""

    @property
    def kinds(self) -> dict[str, str]:
        """Maps each pair id to the pair's kind, such as "P_id" (static pair) or "P_dy" (dynamic pair)."""

    @property
    def sha256(self) -> str:
        """A hash that identifies the set of pairs."""

    def __getitem__(self, pair_id: str) -> PairTensors:
        """Return the pair with this id."""


@dataclass(frozen=True)
class PairBatch:
    """A micro-batch of B pairs on the engine's device. All winners share one shape, and so do all losers."""

    keys: list[str]  # "<pair id>/<draw>"
    winner: Tensor  # (B, C, F, H, W)
    loser: Tensor  # H and W may differ from the winner's.
    noise: Tensor  # The winner's noise. The loser uses it too unless `loser_noise` is set.
    sigma: Tensor  # (B,)
    text: TextEmbeddings
    weights: Tensor  # (B,), 0 for the repeats that pad a worker's share of the batch
    loser_noise: Tensor | None = None  # Set if the loser's shape differs from the winner's.

    @property
    def apart(self) -> bool:
        """Whether winners and losers differ in shape and need separate forward passes."""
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
    """Train a LoRA on preference pairs with HPO. The SFT LoRA is both its starting point and the frozen reference.

    All workers must call this function with the same arguments. Up to rounding, the result does not depend on the
    number of workers.

    Args:
        reference: the SFT LoRA. Checkpoints record its hash.
        guidance_scale: the guidance scale with which the pairs' clips were sampled. Only models that take it as an
            input use it.
        followed: the inputs of the face-identity loss, if `settings.likeness` is set.
        on_log: called on rank 0 with a log row every `trainer.log_every` steps.
        on_step: called on every worker after each step, with the number of steps done.
        validate: called on every worker every `settings.validate_every` steps, before that step's checkpoint is saved.
            The trained LoRA is active during the call. After a crash, a call may be repeated but is never skipped.

    Raises:
        NonFiniteLossError: a loss or gradient is not finite. All workers raise it, and the last checkpoint is kept.
        ReferenceMovedError: a checkpoint was trained against a different reference.
        TrainingError: there are no pairs, a checkpoint has different settings or pairs, or no gradient reaches the
            adapter in a step.
        Exception: any error from loading a pair, `validate` or `on_log` on one worker is raised on all workers.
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

    short_of_memory = trainer.gradient_checkpointing

    def micro_batches(step: int) -> Iterator[tuple[PairBatch, tuple[Tensor, Tensor]]]:
        """Yield this worker's pairs of a step, with the reference model's errors on the winners and losers."""
        for part in progress.together(partial(progress.shares, order.batch(step), shapes)):
            batch = progress.together(partial(load_batch, engine, pairs, part, settings, trainer))
            kept = progress.reference_errors
            yield (
                batch,
                reference_errors(engine, backbone, batch, guidance_scale, kept, short_of_memory=short_of_memory),
            )

    if settings.error_level:
        settings = _rescaled(settings, _error_level(engine, micro_batches, settings.batch_size))
    levels = levels_with_faces(trainer) if followed else None
    followed = progress.together(partial(with_decodable_faces, followed)) if followed and levels else None
    pairs_only_factor = settings.pairs_only_rate_factor if settings.likeness and not followed else 1.0
    logged = LOGGED + FOLLOWED if followed else LOGGED
    for step in range(start, settings.steps):
        started = time.perf_counter()
        sums = torch.zeros(len(logged), dtype=torch.float64)
        for batch, cached_errors in micro_batches(step):
            loss = pair_gradients(
                engine, backbone, batch, cached_errors, settings, guidance_scale, short_of_memory=short_of_memory
            )
            sums[: len(LOGGED)] += _weighted_log_sums(loss, batch.weights)
            if not settings.noise_draws:
                progress.reference_errors.clear()  # Fresh draws are never repeated, so the cache is useless.
        pair_gradient = engine.mean_gradient(engine.device)
        norms = {"pair_gradient_norm": float(pair_gradient.norm())}
        if followed and levels:
            for micro_batch in _face_micro_batches(progress, followed, settings, step):
                sums[len(LOGGED) :] += likeness_gradients(
                    engine, backbone, followed, micro_batch, settings, levels, trainer.shift, guidance_scale
                )
            norms["face_gradient_norm"] = float(torch.dist(engine.mean_gradient(engine.device), pair_gradient))
        del pair_gradient  # The memory estimate allows for three gradients, and the next pair needs all of them.
        means = progress.agree(sums / settings.batch_size, step)
        row = dict(zip(logged, means.tolist())) | norms
        row["saturated"] = float(row["gradient_factor"] < _LOGGED_AS_SATURATED)
        norm = engine.step(
            pairs_only_factor * rate_factor(settings, step), saturated=row["gradient_factor"] < _UNDERFLOW
        )
        row |= {"gradient_norm": norm, SPEED_COLUMN: 1 / (time.perf_counter() - started)}
        # Validate before checkpointing, so that a checkpoint implies a finished validation. Every training draw has its
        # own generator, so random numbers used in validation do not affect the training.
        if settings.validate_every and (step + 1) % settings.validate_every == 0:
            with torch.no_grad():
                progress.together(partial(validate, step + 1))
        progress.after_step(step + 1, settings.steps, row, on_log)
        on_step(step + 1)
    return progress.result(settings.steps)


def _error_level(
    engine: Engine, micro_batches: Callable[[int], Iterator[tuple[PairBatch, tuple[Tensor, Tensor]]]], batch_size: int
) -> float:
    """Return the reference model's mean error on the winners of the first steps, which cache and reuse these errors."""
    steps = math.ceil(_MEASURED_PAIRS / batch_size)
    total = torch.zeros(1, dtype=torch.float64)
    for step in range(steps):
        for batch, (winner, _) in micro_batches(step):
            total += float((winner.double() * batch.weights).sum())
    return float(engine.sum_over_examples(total)) / (steps * batch_size)


def _rescaled(settings: recipe.Hpo, error_level: float) -> recipe.Hpo:
    """Return the settings with `beta` and `hold` converted from `settings.error_level` to the measured level.

    Both multiply squared velocity errors, whose size depends on the model and on the scale of its latents.
    """
    factor = settings.error_level / error_level
    return settings.model_copy(update={"beta": settings.beta * factor, "hold": settings.hold * factor})


def rate_factor(settings: recipe.Hpo, step: int) -> float:
    """Return the learning-rate multiplier of a step (counted from 0).

    It falls linearly toward 0 over the last `settings.decay` fraction of the steps.
    """
    decay_steps = settings.decay * settings.steps
    return min(1.0, (settings.steps - step) / decay_steps) if decay_steps else 1.0


def _face_micro_batches(
    progress: Progress, followed: Followed, settings: recipe.Hpo, step: int
) -> list[list[tuple[Visit, float]]]:
    """Return this worker's micro-batches of the clips for the face-identity loss."""
    visits = visits_of_step(list(followed.clips), settings.batch_size, settings.seed, step)
    return progress.shares(visits, lambda visit: followed.clips[visit.pair_id].latents.shape)


def load_batch(
    engine: Engine, pairs: Pairs, part: list[tuple[Visit, float]], settings: recipe.Hpo, trainer: recipe.Trainer
) -> PairBatch:
    """Load a micro-batch of pairs, sample their noise, and move them to the engine's device.

    `part` lists the pairs to load, each with its loss weight. The weight is 0 for repeats that only pad the batch.
    """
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
    """Return the frozen reference model's velocity errors on a batch's winners (B,) and losers (B,).

    `kept` is the cache of these errors. Errors that it lacks are computed and added to it.

    If any worker has a cache miss, all workers run the same number of forward passes, as ZeRO-3 requires.

    Args:
        short_of_memory: whether winners and losers run in separate forward passes. Pass the same value as to
            `pair_gradients`. Rounding errors depend on how clips are batched, and the loss's large beta would amplify
            any difference between reference and policy into a random preference.
    """
    # Errors from one batch layout, such as those in an older checkpoint, are not valid for the other layout.
    keys = [f"{key}/alone" for key in batch.keys] if short_of_memory else batch.keys
    if engine.token_ranks > 1:  # Each way of splitting the tokens also rounds differently.
        keys = [f"{key}/{engine.token_ranks} ranks" for key in keys]
    flags = [float(any(key not in kept for key in keys)), float(short_of_memory or batch.apart)]
    missing, apart = (engine.sum_over_workers(torch.tensor(flags)) > 0).tolist()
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
    """Accumulate the gradient of a micro-batch of pairs in the engine, and return its HPO loss.

    The objective is HPO loss + anchor * beta * (the policy's error on the winner), with anchor and beta from
    `settings`. `reference` holds the frozen reference model's errors on the winners and on the losers.

    With `short_of_memory`, the batch must hold one pair. Winner and loser are then differentiated one after the other,
    so that only one clip's activations are in memory at a time. The gradients of their errors, g_winner and g_loser,
    are combined afterwards:

        gradient of the HPO loss = 0.5 * beta * HpoLoss.gradient_factor * (g_winner - g_loser)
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
    """Return the velocity errors (B,) of the winners or of the losers under the active adapter."""
    clean, noise = batch.winner, batch.noise
    if not winner:
        clean, noise = batch.loser, batch.noise if batch.loser_noise is None else batch.loser_noise
    return velocity_errors(engine, backbone, clean, noise, batch.sigma, batch.text, guidance_scale)


def _both_errors(
    engine: Engine, backbone: VideoBackbone, batch: PairBatch, guidance_scale: float, *, apart: bool
) -> tuple[Tensor, Tensor]:
    """Return the velocity errors (B,) of the winners and of the losers under the active adapter.

    Winners and losers run together in one forward pass, or in two separate passes if `apart` is set.
    """
    if apart:
        winner, loser = (_error(engine, backbone, batch, guidance_scale, winner=side) for side in (True, False))
        return winner, loser
    clean, noise = torch.cat([batch.winner, batch.loser]), torch.cat([batch.noise, batch.noise])
    sigma, text = torch.cat([batch.sigma, batch.sigma]), stack_text([batch.text, batch.text])
    both = velocity_errors(engine, backbone, clean, noise, sigma, text, guidance_scale)
    winner, loser = both.split(len(batch.keys))
    return winner, loser


def _weighted_log_sums(loss: HpoLoss, weights: Tensor) -> Tensor:
    """Return each logged metric (`LOGGED`) as a weighted sum over a micro-batch's pairs, in float64 on the CPU."""
    columns = [loss.per_pair if name == "loss" else getattr(loss, name) for name in LOGGED]
    return (torch.stack([column.detach().double() for column in columns]) * weights.double()).sum(1).cpu()


def _settings_sha256(
    settings: recipe.Hpo, trainer: recipe.Trainer, guidance_scale: float, pairs: Pairs, followed: Followed | None
) -> str:
    return sha256_json(
        {
            "hpo": settings.hashed(Hash.CHECKPOINT),
            **noise_levels(trainer),
            "guidance_scale": guidance_scale,
            "pairs": pairs.sha256,
            **({"followed": list(followed.clips)} if followed else {}),
        }
    )
