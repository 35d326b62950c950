"""Lists the stages of one person's run, each with its FLOPs, its copies of streamed weights and the host's work."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from magicid import schema, video_models
from magicid.clips.wanted import count_mode_clips, frames_of, quality_of, sampling_steps
from magicid.method.rounds import checkpoint_steps
from magicid.operations.planning._host_time import HostSeconds, HostWork
from magicid.operations.planning._streaming_time import COPY_GB_S, ForwardPasses, OffloadSeconds, streamed_gb
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.scaling import group_sizes, speedup
from magicid.recipe import FAST, STANDARD, Quality, Recipe
from magicid.recipe.needed import needs_base_clips, needs_still

SINGLE_FRAME_SPEED = 0.5  # the assumed speed on one frame, whose few tokens do not fill a GPU, relative to a clip
# HunyuanVideo with a first-block cache, by huggingface.co/docs/diffusers/optimization/para_attn: 2271 s instead of 3676
CACHE_FACTOR = 1.62
SFT, HPO, CLIPS = "sft", "hpo", "GenerateClips"  # the ledger's categories of device-seconds
PERSON = "person"
EVALUATION = "evaluation"
CLASS_WORD = "class word"
PHOTOS = 10  # assumed for each person; their encoding is counted under SFT
VALIDATION = "choice of the best adapter"
STILLS = "stills during SFT"

_Formula = Callable[[Costs], float]
"""Counts a stage's work. It gives FLOPs with `Costs`, passes with `ForwardPasses`, and seconds with `HostSeconds`."""


@dataclass(frozen=True)
class Stage:
    """The estimated work of one stage of a run, such as SFT or generating a set of clips.

    Attributes:
        amount: its size in words, such as "36 clips".
        flops: the transformer's FLOPs.
        gpus: the maximum number of GPUs that can work on it in parallel.
        busy: the cost category under which a run records its GPU time: SFT, HPO or CLIPS.
        per: how often it runs. PERSON is once per person. EVALUATION is also once per person, but optional. CLASS_WORD
            is once for all people whose prompts use the same noun, such as "woman".
        before_publication: whether the adapter's publication waits for it.
        split_flops: the part of `flops` that a token group divides between its GPUs.
        group_sizes: the possible numbers of GPUs in such a group.
        vae_flops, vae_speed: the VAE's FLOPs, and its speed as a fraction of the transformer's.
        mp4_s: the seconds of encoding one clip as MP4. Only the last clip's count: the others overlap with sampling.
        max_people: the most people of a run for whom it runs, or 0 for no limit.
        single_frame_flops: the part of `flops` that is assumed to run at `SINGLE_FRAME_SPEED`.
        speed_factor: the transformer's measured speed in this stage, relative to its speed while sampling a clip.
        cache_factor: the published speed-up of its clips by the first-block cache, or 1 if there is none.
        copy_s: the GPU-seconds of all copies between the host and the GPU.
        offload_s: the part of `copy_s` for offloaded tensors. The rest is for streamed weights.
        clip_kind: the kind of its clips, or "" for a training.
        host_work: the host's work for its passes, for which the GPU may have to wait.
        is_measured: whether its transformer's speed was measured on this GPU model, instead of assumed.
        compiling_s: the seconds that each of its processes compiles, if that speed is a compiled one.
        compiled_saving: the share of the uncompiled time that compilation saves. A token group does not compile.
    """

    name: str
    amount: str
    flops: float
    gpus: float
    busy: str
    per: str
    before_publication: bool = True
    split_flops: float = 0.0
    group_sizes: tuple[int, ...] = ()
    vae_flops: float = 0.0
    vae_speed: float = 1.0
    mp4_s: float = 0.0
    max_people: int = 0
    single_frame_flops: float = 0.0
    speed_factor: float = 1.0
    cache_factor: float = 1.0
    copy_s: float = 0.0
    clip_kind: str = ""
    host_work: tuple[HostWork, ...] = ()
    offload_s: float = 0.0
    is_measured: bool = False
    compiling_s: float = 0.0
    compiled_saving: float = 0.0

    def repeats(self, people: int) -> int:
        """Return how often the stage runs for `people` people who share a class word."""
        most = 1 if self.per == CLASS_WORD else self.max_people
        return min(people, most or people)

    def transformer_seconds(self, speed: float) -> float:
        """Return the transformer's GPU-seconds with its wait for the host, at `speed` FLOPs per second on clips."""
        return self._computing_seconds(speed) + self._host_wait_seconds(speed)

    def _host_wait_seconds(self, speed: float, group: int = 1) -> float:
        """Return the seconds by which the host's work outlasts that of each GPU in a token group of this size."""
        clip_s = self.flops / (self.speed_factor * speed)
        wait_s = 0.0
        for work in self.host_work:
            relative_speed = SINGLE_FRAME_SPEED if work.is_single_frame else speedup(group)
            wait_s += max(0.0, work.seconds - work.share * clip_s / relative_speed)
        return wait_s

    def _computing_seconds(self, speed: float) -> float:
        return (self.flops + self.single_frame_flops * (1 / SINGLE_FRAME_SPEED - 1)) / (self.speed_factor * speed)

    def hours(self, speed: float) -> float:
        """Return the GPU-hours if the transformer samples clips at `speed` FLOPs per second."""
        vae_s = self.vae_flops / self.vae_speed / speed
        return (self.transformer_seconds(speed) + self.copy_s + vae_s + self.mp4_s) / 3600

    def wall_hours(self, speed: float, gpus: int) -> float:
        """Return the wall-clock hours on idle GPUs, assuming that a node holds the largest token group."""
        saved = self._seconds_saved_by_group(speed, self._largest_group(gpus)) / 3600
        return (self.hours(speed) - saved) / min(gpus, self.gpus)

    def _largest_group(self, gpus: int) -> int:
        return max((size for size in self.group_sizes if size <= gpus), default=1)

    def _seconds_saved_by_group(self, speed: float, group: int) -> float:
        if group == 1:
            return 0.0
        uncompiled = replace(self, speed_factor=self.speed_factor * (1 - self.compiled_saving))
        divided_s = self.split_flops * (1 - 1 / speedup(group)) / (uncompiled.speed_factor * speed)
        group_s = uncompiled._computing_seconds(speed) - divided_s + uncompiled._host_wait_seconds(speed, group)
        return self.transformer_seconds(speed) - group_s


def stages(recipe: Recipe, costs: Costs) -> list[Stage]:
    """Return the stages that are needed to train and evaluate one person, in the order in which they run.

    The list includes the base model's clips, which people with the same class word (such as "woman") share. It has one
    HPO round, because only some people get further rounds.
    """
    sft = recipe.sft
    hpo = recipe.hpo
    evaluation = recipe.evaluation
    experts = len(video_models.get(recipe.backbone.kind).experts)  # each is trained for all steps

    def with_vae(stage: Stage, kind: str, decoded: int, encoded: int) -> Stage:
        length = frames_of(recipe, kind) / recipe.sampling.frames
        flops = length * (decoded * costs.decoding() + encoded * costs.encoding())
        return replace(stage, vae_flops=flops, vae_speed=costs.vae_speed(), mp4_s=length * costs.mp4_seconds())

    def clips(
        name: str, count: int, per: str, kind: str = schema.EVALUATION_CLIP, quality: Quality | None = None
    ) -> list[Stage]:
        if not count:
            return []
        stage = _estimate(name, f"{count} clips", lambda unit: count * unit.clip(kind, quality), costs, count, CLIPS)
        stage = replace(stage, per=per, before_publication=kind != schema.EVALUATION_CLIP, clip_kind=kind)
        is_standard = (quality or quality_of(recipe, kind)) == STANDARD  # Fast clips skip the cache.
        if is_standard and 0 < costs.sizes.model.cache_steps <= sampling_steps(recipe, kind, quality):
            stage = replace(stage, cache_factor=CACHE_FACTOR)
        still_copies = count if has_still_copy(recipe, kind) else 0
        return [with_vae(stage, kind, count, still_copies)]

    def training(name: str, steps: int, formula: _Formula, batch_size: int, busy: str, clip_share: float) -> Stage:
        workers = recipe.resources.workers_per_slot
        stage = _estimate(name, f"{steps} steps", formula, costs, batch_size / -(-batch_size // workers), busy)
        on_clips = stage.flops * clip_share
        sizes = tuple(group_sizes(costs.recipe, busy))
        return replace(stage, split_flops=on_clips, single_frame_flops=stage.flops - on_clips, group_sizes=sizes)

    sft_stage = training(
        "SFT",
        sft.steps,
        lambda unit: experts * sft.steps * unit.sft_step(),
        sft.batch_size,
        SFT,
        costs.sft_clip_share(),
    )
    work = [with_vae(sft_stage, schema.STATIC_CLIP, PHOTOS, PHOTOS)]
    if stills := len(recipe.stills.due_steps(sft.steps)) * recipe.stills.count:
        workers = recipe.resources.workers_per_slot  # each of them takes the same forward passes
        stage = _estimate(STILLS, f"{stills} stills", lambda unit: workers * stills * unit.still(), costs, workers, SFT)
        work.append(replace(stage, single_frame_flops=stage.flops) if recipe.stills.frames == 1 else stage)
    is_evaluated = evaluation.clips and evaluation.identity and recipe.prompts.heldout
    for mode in (STANDARD, FAST) if is_evaluated else ():
        is_reused = hpo.steps and needs_base_clips(recipe) and mode == recipe.repository.quality
        count = max(0, count_mode_clips(recipe) - (recipe.repository.base_clips if is_reused else 0))
        added = clips(f"base model's motion in {mode} mode", count, CLASS_WORD, schema.MODE_CLIP, mode)
        work += [replace(stage, max_people=1) for stage in added]
    if hpo.steps:
        if needs_base_clips(recipe):
            work += clips("clips of the base model", recipe.repository.base_clips, CLASS_WORD, schema.BASE_CLIP)
        work += clips("clips of the SFT model", recipe.repository.trained_clips, PERSON, schema.TRAINED_CLIP)
        work.append(training("HPO", hpo.steps, lambda unit: unit.hpo_round(), hpo.batch_size, HPO, 1.0))
        if hpo.validate_every:  # with several experts, only the final adapter can generate clips
            kept = 1 if experts > 1 else -(-hpo.steps // hpo.validate_every)
            work += clips(VALIDATION, kept * hpo.validation_clips, PERSON, schema.CANDIDATE_CLIP)
    if is_evaluated:
        adapters = 2 if hpo.steps else 1
        intermediate = sum(len(checkpoint_steps(steps, evaluation.every)) for steps in (sft.steps, hpo.steps))
        fast_clips = evaluation.clips if evaluation.quality == "both" else 0
        sample: list[Stage] = []
        if hpo.steps and evaluation.sft_identities:  # Only the first people's SFT adapters are evaluated.
            adapters = 1
            sample += clips("evaluation of SFT", evaluation.clips, EVALUATION)
            sample += clips("evaluation of SFT in fast mode", fast_clips, EVALUATION, quality="fast")
        work += clips("evaluation of the adapters", (adapters + intermediate) * evaluation.clips, EVALUATION)
        work += clips("evaluation in fast mode", adapters * fast_clips, EVALUATION, quality="fast")
        work += [replace(stage, max_people=evaluation.sft_identities) for stage in sample]
        work += clips("evaluation of the base model", evaluation.clips, CLASS_WORD)
    return work


def _estimate(name: str, amount: str, formula: _Formula, costs: Costs, gpus: float, busy: str) -> Stage:
    """Return a stage that runs once per person, with the FLOPs, the copies and the host's work that `formula` gives."""
    passes = formula(ForwardPasses(costs.recipe, costs.sizes))
    copy_s_per_pass = streamed_gb(costs.recipe._for_stage(busy), costs.sizes, trains=busy != CLIPS) / COPY_GB_S
    host = HostSeconds(costs.recipe, costs.sizes)
    host_s = formula(host)
    host_work: tuple[HostWork, ...]
    if busy == CLIPS or name == STILLS:
        host_work = (HostWork(host_s, 1.0, is_single_frame=name == STILLS and costs.recipe.stills.frames == 1),)
    else:  # A training has short and long clips, which divide the FLOPs and the host's seconds in different ratios.
        flops_share, host_share = (
            unit._own_clip_share() if busy == HPO else 1 - unit.sft_clip_share() for unit in (costs, host)
        )
        short_clips = HostWork(host_share * host_s, flops_share, is_single_frame=busy == SFT)
        host_work = (short_clips, HostWork((1 - host_share) * host_s, 1 - flops_share))
    offload_s = formula(OffloadSeconds(costs.recipe, costs.sizes))
    stage = Stage(name, amount, formula(costs), gpus, busy, PERSON, host_work=host_work)
    return replace(stage, copy_s=passes * copy_s_per_pass + offload_s, offload_s=offload_s)


def has_still_copy(recipe: Recipe, kind: str) -> bool:
    """Return whether a run also encodes and stores a motionless copy of each clip of this kind."""
    return kind == schema.TRAINED_CLIP and needs_still(recipe.selection)


def captions_photos(recipe: Recipe) -> bool:
    return recipe.sft.auto_caption and recipe.sft.captions
