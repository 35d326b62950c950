"""Holds a recipe's stages and memory on one GPU model, and adds up their times."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from magicid.operations.planning import _fitting
from magicid.operations.planning._host_time import HostSeconds
from magicid.operations.planning._memory import MemoryNeed
from magicid.operations.planning._stages import (
    CLASS_WORD,
    CLIPS,
    EVALUATION,
    HPO,
    PERSON,
    SFT,
    Stage,
)
from magicid.operations.planning._streaming_time import COPY_GB_S, video_copy_seconds
from magicid.operations.planning.cards import Card
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.scaling import EFFICIENCY
from magicid.operations.planning.sizes import sizes
from magicid.operations.planning.splitting import gpu_counts
from magicid.operations.planning.video_time import VideoTime, on_gpus, video_time
from magicid.recipe import Quality, Recipe

# The shares of the people who stop at four and eight clips if likeness and motion vary as in published clips. They are
# the means over the two motion spreads of benchmarks/bench_early_stop.py.
_TYPICAL_STOPS = {4: 0.25, 8: 0.20}


def qualities(recipe: Recipe) -> list[Quality]:
    """Return the qualities in which the recipe can serve videos."""
    return ["standard", "fast"] if recipe.fast.lora else ["standard"]


@dataclass(frozen=True)
class Plan:
    """The estimated GPU time and memory of a recipe on one GPU model.

    Attributes:
        source: where the model's sizes were read.
        share: the fraction of the GPU's peak speed at which the transformer samples a clip.
        memory: the estimated memory of each process with the chosen memory-saving settings, by process name.
        job, endpoint: the memory-saving settings chosen for the training job and for a serving replica.
        video_flops: the FLOPs of sampling one served video, by the qualities that the recipe offers.
        measured: the parts of a rehearsal whose measurements have replaced the assumed speeds.
        rehearsed: those among them that the user has measured. The others are shipped with magicid.
        measured_videos: one GPU's times for a served video according to those measurements, by quality.
        copy_gb_s: the 10^9 bytes per second at which streamed weights reach the GPU.
    """

    recipe: Recipe
    source: str
    stages: list[Stage]
    card: Card
    share: float
    memory: dict[str, MemoryNeed]
    job: _fitting.Fit | None = None
    endpoint: _fitting.Fit | None = None
    video_flops: Mapping[Quality, float] = field(default_factory=dict)
    measured: tuple[str, ...] = ()
    measured_videos: Mapping[Quality, VideoTime] = field(default_factory=dict)
    copy_gb_s: float = COPY_GB_S
    rehearsed: tuple[str, ...] = ()

    def hours(self, *per: str) -> float:
        """Return the GPU-hours of the stages of the given kinds: PERSON, EVALUATION or CLASS_WORD."""
        return sum(stage.hours(self.speed) for stage in self._stages_per(*per))

    def _stages_per(self, *per: str) -> list[Stage]:
        return [stage for stage in self.stages if stage.per in per]

    @property
    def _job(self) -> _fitting.Fit:
        return self._fit_or_unchanged(self.job)

    @property
    def _endpoint(self) -> _fitting.Fit:
        return self._fit_or_unchanged(self.endpoint)

    def _fit_or_unchanged(self, fit: _fitting.Fit | None) -> _fitting.Fit:
        """Stand in for a missing fit with the unchanged recipe. Only a plan that a caller has built can lack one."""
        return fit or _fitting.Fit(self.recipe, self.card.gib, self.memory, chosen={})

    @property
    def speed(self) -> float:
        """The transformer's FLOPs per second while it samples a clip."""
        return self.share * self.card.tflops * 1e12

    def with_cache(self) -> Plan:
        """Return a copy of the plan in which clips are generated with `backbone.cache = "first-block"`.

        The copy assumes diffusers' published speed-up, but only for the same model and at least as many steps.
        """
        cached = [
            replace(stage, flops=stage.flops / stage.cache_factor, copy_s=stage.copy_s / stage.cache_factor)
            for stage in self.stages
        ]
        return replace(self, stages=cached)

    def _with_cache_if_enabled(self) -> Plan:
        return self.with_cache() if self.recipe.backbone.cache else self

    def total(self, people: int) -> float:
        """Return the GPU-hours to train and evaluate `people` people who share the base model's clips."""
        return sum(stage.repeats(people) * stage.hours(self.speed) for stage in self.stages)

    def totals_with_early_stop(self, people: int) -> dict[str, float]:
        """Return `total` with the earliest stops ("least"), with `_TYPICAL_STOPS` ("typical") and without ("most")."""
        settings = self.recipe.evaluation
        most = self.total(people)
        optional = sum(
            max(0, stage.repeats(people) - settings.stop_early_after) * stage.hours(self.speed)
            for stage in self._stages_per(EVALUATION)
        )
        saved = {count: optional * (1 - count / settings.clips) for count in settings.stops}
        typical = most - sum(_TYPICAL_STOPS[count] * hours for count, hours in saved.items())
        return {"least": most - max(saved.values(), default=0.0), "typical": typical, "most": most}

    def hours_on(self, gpus: int, people: int) -> float:
        """Return a lower bound on the wall-clock hours to finish `people` people on `gpus` GPUs.

        It assumes that all GPUs are busy, that one person's stages run in sequence, that the recipe's limits on
        slots and generators apply, and that no evaluation stops early.
        """
        bounds = [
            sum(stage.wall_hours(self.speed, gpus) for stage in self.stages),
            self.total(people) / gpus,
        ]
        resources = self.recipe.resources
        seconds = self.person_seconds(people)
        clips = seconds[CLIPS] / 3600
        training = (seconds[SFT] + seconds[HPO]) / 3600
        if resources.slots:
            bounds.append(people * training / (resources.slots * resources.workers_per_slot))
        if resources.generator.max_size:
            bounds.append((people * clips + self.hours(CLASS_WORD)) / resources.generator.max_size)
        return max(bounds)

    def hours_to_first_adapter(self, gpus: int = 1, *, preview: bool = False) -> float:
        """Return the wall-clock hours until a run of one person publishes their adapter, or its preview after SFT."""
        awaited = [stage for stage in self.stages if (stage.busy == SFT if preview else stage.before_publication)]
        return sum(stage.wall_hours(self.speed, gpus) for stage in awaited)

    def video_seconds(self) -> dict[Quality, float]:
        """Return the GPU-seconds of sampling one served video, by quality."""
        return {quality: flops / self.speed for quality, flops in self.video_flops.items()}

    def replica_sizes(self, gpus: int) -> list[int]:
        """Return the values of `replica_gpus` up to `gpus` that the model allows and that can be estimated."""
        return gpu_counts(self.recipe, min(gpus, max(EFFICIENCY)))

    def served_videos(self, gpus: int = 1) -> dict[Quality, VideoTime]:
        """Return the seconds from a request to its video by quality, for one of the `replica_sizes`."""
        costs = Costs(self._endpoint.recipe, sizes(self.recipe))
        one_gpu = self.measured_videos or {
            quality: video_time(costs, quality, self.speed) for quality in self.video_flops
        }
        return {
            quality: replace(
                on_gpus(video, costs.recipe, gpus, HostSeconds(costs.recipe, costs.sizes).video(quality)),
                copying=video_copy_seconds(costs.recipe, costs.sizes, quality, self.copy_gb_s),
            )
            for quality, video in one_gpu.items()
        }

    def round_hours(self) -> float:
        """Return the GPU-hours of one further HPO round for one person."""
        return sum(stage.hours(self.speed) for stage in self._stages_per(PERSON) if stage.busy != SFT)

    def person_seconds(self, people: int = 1) -> dict[str, float]:
        """Return a person's mean GPU-seconds for SFT, HPO and clips, including the evaluation, in a run of `people`."""
        people = max(1, people)
        seconds = dict.fromkeys((SFT, HPO, CLIPS), 0.0)
        for stage in self._stages_per(PERSON, EVALUATION):
            seconds[stage.busy] += 3600 * stage.hours(self.speed) * stage.repeats(people) / people
        return seconds

    def clip_seconds(self) -> float:
        """Return the GPU-seconds of one clip, or infinity if the run generates none."""
        seconds = (3600 * stage.hours(self.speed) / stage.gpus for stage in self.stages if stage.busy == CLIPS)
        return next(seconds, math.inf)

    def fits(self, need: MemoryNeed) -> str:
        """Return "yes" if a process fits on the GPU, and otherwise "no"."""
        return "yes" if need.total <= self.card.gib else "no"
