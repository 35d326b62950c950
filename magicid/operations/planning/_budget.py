"""Estimates how long a run takes on a fixed number of GPUs, and thus the GPU-hours to rent.

A run is a series of waves, and a wave is a series of phases whose processes load their models and then work. The
duration is the GPUs' busy time, plus the time that they idle while a wave waits for its next phase. This approximates
the job's scheduler. tests/operations/planning/test_budget.py compares it with the simulation of that scheduler.

A wave is a group of people who are trained together. A slot is the group of workers that trains one person at a time,
and a pass generates and scores one set of clips.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace

from magicid import schema
from magicid.operations.planning import _overheads as overheads
from magicid.operations.planning.plan import CLASS_WORD, CLIPS, EVALUATION, HPO, PHOTOS, SFT, Plan, Stage
from magicid.operations.planning.scaling import speedup
from magicid.operations.planning.sizes import sizes
from magicid.rewards import registry

_SMALLEST_WAVE = 4  # people
_CLIPS_PER_BLOCK = 4  # A process takes one block at a time, unless the clips are spread over idle GPUs.
_BLOCKS_PER_SCORER = 4
_PHOTOS_PER_CAPTIONER = 25


@dataclass(frozen=True)
class Budget:
    """The estimated cost of a run.

    Attributes:
        hours: the time until the last person is trained and evaluated.
        uses: the rented GPU-hours by their use: computing, streaming, loading, scoring and idle.
    """

    hours: float
    uses: dict[str, float]

    @property
    def gpu_hours(self) -> float:
        """The GPU-hours to rent, if all GPUs are kept until the end."""
        return sum(self.uses.values())


@dataclass(frozen=True)
class _Phase:
    """Processes that each load their models, and then share equal items of work.

    Attributes:
        item_s: the seconds of one item, by their use.
        gpus: the GPUs that each process holds.
        block: the number of items that a process takes at once.
        waiting_s: the seconds after the last item in which no GPU works.
    """

    items: float
    item_s: dict[str, float]
    processes: int
    load_s: float
    gpus: float = 1.0
    block: int = 1
    waiting_s: float = overheads.STAGE_S

    @property
    def seconds(self) -> float:
        """The time from the start of this phase to the start of the next."""
        items_in_sequence = min(self.items, self.block * math.ceil(self.items / self.block / self.processes))
        return self.load_s + items_in_sequence * sum(self.item_s.values()) + self.waiting_s


def budget(planned: Plan, people: int, gpus: int, *, stops_early: bool = True) -> Budget:
    """Estimate a run of `people` people who share a class word and get one HPO round, on `gpus` running GPUs.

    Args:
        stops_early: whether evaluations stop early as often as for published clips. Otherwise none does.
    """
    waves = _Waves(planned, people, gpus, stops_early)
    trainings = [list(waves.training(first)) for first in range(0, people, waves.size)]
    evaluations = [list(waves.evaluation(first)) for first in range(0, people, waves.size)]
    whole_waves = [training + evaluation for training, evaluation in zip(trainings, evaluations)]
    busy_s = _busy_seconds([phase for wave in whole_waves for phase in wave])
    idle_s = [gpus * _seconds(wave) - sum(_busy_seconds(wave).values()) for wave in whole_waves]
    # On a small cluster, waves take turns. On a larger one, each wave's work fills the gaps of its neighbour.
    bounds_s = [(sum(busy_s.values()) + (sum if waves.take_turns else max)(idle_s)) / gpus, waves.shortest_seconds()]
    if len(whole_waves) > 1 and not waves.take_turns:
        # Evaluations run one after the other, and the first leaves half of the GPUs to the second wave.
        first_evaluation = [replace(phase, processes=min(phase.processes, gpus // 2)) for phase in evaluations[0]]
        bounds_s.append(sum(map(_seconds, [trainings[0], first_evaluation, *evaluations[1:]])))
    uses_s = {**busy_s, "idle": gpus * max(bounds_s) - sum(busy_s.values())}
    return Budget(max(bounds_s) / 3600, {use: seconds / 3600 for use, seconds in uses_s.items()})


def _seconds(phases: list[_Phase]) -> float:
    return sum(phase.seconds for phase in phases)


def _busy_seconds(phases: list[_Phase]) -> dict[str, float]:
    """Return the GPU-seconds in which the phases' processes hold their GPUs, by use."""
    busy_s = dict.fromkeys(("computing", "streaming", "loading", "scoring"), 0.0)
    for phase in phases:
        busy_s["loading"] += phase.gpus * phase.processes * phase.load_s
        for use, seconds in phase.item_s.items():
            busy_s[use] += phase.gpus * phase.items * seconds
    return busy_s


class _Waves:
    """Lists the phases of a run's waves, each as if it had the cluster to itself."""

    def __init__(self, planned: Plan, people: int, gpus: int, stops_early: bool) -> None:
        self._planned = planned
        self._recipe = planned.job.recipe if planned.job else planned.recipe
        self._sizes = sizes(planned.recipe)
        self._people = people
        self._gpus = gpus
        resources = self._recipe.resources
        self._slots = max(1, gpus // resources.workers_per_slot)
        self.take_turns = gpus <= resources.workers_per_slot
        window = self._recipe.fleet.window
        self.size = math.ceil(window / (2 if gpus > 1 else 1)) or max(_SMALLEST_WAVE, self._slots)
        self._spreads = self._recipe.fleet.spread and gpus >= 2 * people
        totals = planned.totals_with_early_stop(people)
        self._skipped_hours = totals["most"] - totals["typical"] if stops_early else 0.0

    def shortest_seconds(self) -> float:
        """Return the lower bound that the recipe's limits on slots and generators set."""
        return 3600 * (self._planned.hours_on(self._gpus, self._people) - self._skipped_hours)

    def training(self, first: int) -> Iterator[_Phase]:
        """Yield the phases that precede the publication, for the wave that starts with person number `first`."""
        people = min(self.size, self._people - first)
        yield from self._photos(people)
        for busy in (SFT, HPO):
            if stages := [stage for stage in self._planned.stages if stage.busy == busy]:
                yield self._trainers(stages, people)
        yield from self._passes(first, before_publication=True)

    def evaluation(self, first: int) -> Iterator[_Phase]:
        """Yield the phases that evaluate the wave that starts with person number `first`."""
        return self._passes(first, before_publication=False)

    def _passes(self, first: int, *, before_publication: bool) -> Iterator[_Phase]:
        passes: dict[str, list[tuple[Stage, float]]] = {}
        for stage in self._planned.stages:
            repeats = stage.repeats(min(first + self.size, self._people)) - (stage.repeats(first) if first else 0)
            if stage.busy == CLIPS and stage.before_publication == before_publication and repeats:
                passes.setdefault(_pass_name(stage), []).append((stage, repeats * self._generated_share(stage)))
        for stages in passes.values():
            yield from self._clips(stages)

    def _generated_share(self, stage: Stage) -> float:
        """Return the fraction of a stage's clips that early stops leave."""
        if stage.per != EVALUATION or not self._skipped_hours:
            return 1.0
        speed = self._planned.speed
        evaluations = [each for each in self._planned.stages if each.per == EVALUATION]
        return 1 - self._skipped_hours / sum(each.repeats(self._people) * each.hours(speed) for each in evaluations)

    def _load_s(self, *parts: str, other_gib: float = 0.0) -> float:
        return overheads.START_S + (overheads.weights_gib(self._sizes, parts) + other_gib) / overheads.READ_GIB_PER_S

    def _pool(self, clips: float, item_s: dict[str, float], load_s: float, block: int, blocks_each: int = 1) -> _Phase:
        """Return a phase with one process for every `blocks_each` blocks of clips, as far as there are GPUs."""
        limit = self._recipe.resources.generator.max_size or self._gpus
        processes = min(math.ceil(clips / block / blocks_each), self._gpus, limit)
        return _Phase(clips, item_s, processes, load_s, block=block)

    def _photos(self, people: int) -> Iterator[_Phase]:
        recipe = self._recipe
        photos = people * PHOTOS
        if recipe.uses_segmenter:
            yield _Phase(1, {"scoring": PHOTOS * overheads.MASK_S}, 1, overheads.START_S, gpus=0)
        if recipe.sft.auto_caption and recipe.sft.captions:
            captioners = min(self._gpus, max(1, photos // _PHOTOS_PER_CAPTIONER))
            load_s = self._load_s(other_gib=overheads.SEMANTICS_GIB)
            yield _Phase(people, {"scoring": PHOTOS * overheads.GPU_SCORE_S}, captioners, load_s)
        item_s = {"computing": overheads.PHOTO_CLIP_S + overheads.STORED_S}
        yield self._pool(photos, item_s, self._load_s("text", "vae"), _CLIPS_PER_BLOCK)

    def _trainers(self, stages: list[Stage], people: int) -> _Phase:
        speed = self._planned.speed
        resources = self._recipe.resources
        idle_gpus = self._gpus // people if self._spreads else 1
        group = max((size for size in stages[0].group_sizes if size <= idle_gpus), default=1)
        saved_s = stages[0].split_flops * (1 - 1 / speedup(group)) / (stages[0].speed_factor * speed)
        item_s = {
            "computing": sum(stage.transformer_seconds(speed) / stage.gpus for stage in stages) - saved_s,
            "streaming": sum(stage.copy_s / stage.gpus for stage in stages),
        }
        trainers = min(people, self._slots, resources.slots or people)
        load_s = (
            overheads.START_S + (self._load_s("transformer") - overheads.START_S) / group
        )  # A group reads together.
        return _Phase(people, item_s, trainers, load_s, gpus=min(self._gpus, group * resources.workers_per_slot))

    def _clips(self, stages: list[tuple[Stage, float]]) -> Iterator[_Phase]:
        """Yield the phases of one pass, given its stages and how often each runs."""
        speed = self._planned.speed
        clips = sum(repeats * stage.gpus for stage, repeats in stages)  # `gpus` is the number of a stage's clips.
        sampling_s = sum(repeats * stage.transformer_seconds(speed) for stage, repeats in stages) / clips
        vae_s = sum(repeats * stage.vae_flops / stage.vae_speed / speed for stage, repeats in stages) / clips
        item_s = {
            "computing": sampling_s + max(vae_s, overheads.DECODED_S) + overheads.STORED_S,
            "streaming": sum(repeats * stage.copy_s for stage, repeats in stages) / clips,
            "scoring": 0.0,
        }
        kind = stages[-1][0].clip_kind
        text = () if kind == schema.CANDIDATE_CLIP else ("text",)  # Those clips' prompts are stored.
        block = 1 if self._spreads and kind != schema.EVALUATION_CLIP else _CLIPS_PER_BLOCK
        phase = self._pool(clips, item_s, self._load_s("transformer", "vae", *text), block)
        used_share = self._recipe.resources.generator.gpus
        for share, gib in self._gpu_scorers(stages[-1][0]):
            if used_share + share > 1:  # The scorer does not fit beside the models before it.
                yield phase
                used_share = 0
                item_s = {"scoring": overheads.STORED_S}
                phase = self._pool(clips, item_s, overheads.START_S, block, _BLOCKS_PER_SCORER)
            used_share += share
            item_s = {**phase.item_s, "scoring": phase.item_s["scoring"] + overheads.GPU_SCORE_S}
            phase = replace(phase, item_s=item_s, load_s=phase.load_s + gib / overheads.READ_GIB_PER_S)
        yield replace(phase, waiting_s=phase.waiting_s + block * overheads.CPU_SCORE_S)

    def _gpu_scorers(self, stage: Stage) -> Iterator[tuple[float, float]]:
        """Yield the GPU share and the weights' GiB of each model that scores a stage's clips on a GPU."""
        recipe = self._recipe
        for reward in registry.needed(recipe):
            if stage.clip_kind in reward.kinds and (share := reward.pool(recipe).gpus):
                yield share, overheads.SEMANTICS_GIB if reward.name == "semantics" else 0.0


def _pass_name(stage: Stage) -> str:
    """Return a name that the stages have in common whose clips one set of processes generates."""
    if stage.clip_kind in (schema.BASE_CLIP, schema.TRAINED_CLIP):
        return "clips for pairs"
    return "evaluation of the base model" if stage.per == CLASS_WORD else stage.clip_kind
