"""Replay the evaluation's early stop on stored and simulated clips, and count the clips and the changed verdicts.

Run it from the repository root: `python -m benchmarks.bench_early_stop [FILE.parquet ...]`.
"""

from __future__ import annotations

import random
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from magicid import recipe
from magicid.evaluation import _criteria, results
from magicid.evaluation._early_stop import clips_needed
from magicid.evaluation._problems import state_of
from magicid.recipe import Evaluation
from magicid.schema import MetricRow

RESULTS = Path(__file__).parent.parent / "docs" / "results"
DEFAULTS = RESULTS / "sft-lengths.parquet"  # The test people, trained with the default settings.
GPU = recipe.load("wan-480p").evaluation
FACE_WORLD = recipe.load("demo", {"evaluation.stop_early_after": GPU.stop_early_after}).evaluation
SIMILARITY = 0.60  # The paper's mean.
SPREAD = 0.10  # SFace's standard deviation on published clips.
# The standard deviation between people of the logarithm of one scene's motion, in 30 clips of the paper's project page:
# in its three steadiest scenes, and in all five.
MOTION_SPREADS = (0.20, 0.42)
MOTION_KEPT = 0.91  # The share that `demo` keeps in docs/results.md.

Clips = list[tuple[MetricRow, MetricRow]]
"""An adapter's clips, each with the base model's clip of the same prompt and seed."""


@dataclass
class Replay:
    """The number of evaluations by their number of clips, and the number of verdicts that the stop changed."""

    clips: Counter[int] = field(default_factory=Counter)
    changed: int = 0

    @property
    def mean_clips(self) -> float:
        """The mean number of clips in an evaluation."""
        return sum(self.clips.elements()) / self.clips.total()


def stored_adapters(file: Path, method: str = "") -> Iterator[Clips]:
    """Yield the trained adapters whose method starts with `method`, if the file has enough matching base clips."""
    rows = results.of_usual_length(results.read([str(file)]))
    base = {(row.identity_id, row.prompt, row.seed): row for row in rows if row.method == "base"}
    trained = [row for row in rows if row.method.startswith(method) and row.method not in ("base", "renderer")]
    for own in results.group_rows(trained, ["identity_id", "train_seed", *results.BY]).values():
        clips = [(row, twin) for row in own if (twin := base.get((row.identity_id, row.prompt, row.seed)))]
        if len(clips) >= GPU.clips:
            yield sorted(clips, key=lambda pair: pair[0].seed)


def shuffled(adapters: Iterable[Clips], repeats: int) -> Iterator[Clips]:
    """Yield each adapter several times, with its clips in a seeded random order."""
    generator = random.Random(0)
    return (generator.sample(clips, len(clips)) for clips in adapters for _ in range(repeats))


def with_published_spread(repeats: int, motion_spread: float) -> Iterator[Clips]:
    """Yield simulated adapters whose likeness and motion vary between clips as those of published clips do.

    Each scene's usual motion is that of a stored base clip. The clips have no colours, which can only prevent stops,
    and no prompt score, which the GPU recipes do not measure.
    """
    generator = random.Random(1)

    def clip(method: str, similarity: float, mean_motion: float) -> MetricRow:
        motion = mean_motion * generator.lognormvariate(0, motion_spread)
        return MetricRow("", "", method, "", 0, similarity, 1.0, motion, None, 0, 0, 0, 0, None)

    for stored in shuffled(stored_adapters(DEFAULTS, "hpo_after"), repeats):
        scene_motions = [base.dynamic_magnitude or 0.0 for _, base in stored]
        yield [
            (clip("hpo", generator.gauss(SIMILARITY, SPREAD), MOTION_KEPT * motion), clip("base", 0.0, motion))
            for motion in scene_motions
        ]


def replay(settings: Evaluation, adapters: Iterable[Clips]) -> Replay:
    """Evaluate each adapter as a job would, and compare its verdict with that of all `settings.clips` clips."""
    outcome = Replay()
    for clips in adapters:
        own, base = (_renumbered(settings, rows) for rows in zip(*clips))
        count = 0
        while (needed := clips_needed(settings, base[:count] + own[:count], own[:count])) > count:
            count = needed
        outcome.clips[count] += 1
        if count < len(own):
            early, full = (state_of(_criteria.measure(settings, rows, base).problems) for rows in (own[:count], own))
            outcome.changed += early != full
    return outcome


def _renumbered(settings: Evaluation, rows: Sequence[MetricRow]) -> list[MetricRow]:
    return [replace(row, seed=seed) for seed, row in enumerate(rows[: settings.clips], settings.seed)]


def main() -> None:
    """Print one line for each set of evaluations."""
    files = list(map(Path, sys.argv[1:])) or sorted(RESULTS.glob("*.parquet"))
    adapters = [clips for file in files for clips in stored_adapters(file)]
    for name, outcome in {
        "stored order": replay(FACE_WORLD, adapters),
        "random orders": replay(FACE_WORLD, shuffled(adapters, 5)),
        "default settings, random orders": replay(FACE_WORLD, shuffled(stored_adapters(DEFAULTS, "hpo_after"), 50)),
        **{f"motion spread {spread}": replay(GPU, with_published_spread(50, spread)) for spread in MOTION_SPREADS},
    }.items():
        total = outcome.clips.total()
        stops = ", ".join(f"{number / total:.0%} at {count}" for count, number in sorted(outcome.clips.items()))
        print(f"{name}: {outcome.changed} of {total} verdicts changed; {outcome.mean_clips:.1f} clips ({stops})")


if __name__ == "__main__":
    main()
