"""Measures the quality of the face world's models: ``python -m magicid.laboratory.face_world``.

The script compares three sources of clips for the same prompts:

- the base video model, with the recipe's sampling settings;
- the renderer, which draws ground-truth clips of unseen people;
- the rendered clips after VAE encoding and decoding, which isolates the VAE's error.

The clips are measured with the recipe's metric networks, which are loaded as in production. The script then evaluates
the reward networks themselves.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from magicid import recipe as recipes
from magicid.evaluation.intervals import hierarchical, ratio
from magicid.evaluation.metrics import Metrics, Sample
from magicid.models.backbones import load_backbone
from magicid.recipe import Recipe
from magicid.utils.markdown import table
from magicid.world import language
from magicid.world.build import WEIGHTS
from magicid.world.contact_sheet import contact_sheet
from magicid.world.renderer import render_clips, sample_people
from magicid.world.simple_paths import simple_paths

SEED = 3_000_000  # The seed for noise, people and renders. The networks were trained on seeds below 1,000,000.
BATCH = 16
SOURCES = ("generated", "renderer", "autoencoder")
Clips = dict[str, NDArray[np.uint8]]  # source -> (N, F, H, W, 3)
Say = Callable[[str], None]


@dataclass(frozen=True)
class LabelledPrompts:
    """A list of N prompts, with the action index (N,) and place index (N,) that each prompt names."""

    prompts: list[str]
    actions: NDArray[np.int64]
    places: NDArray[np.int64]


@dataclass(frozen=True)
class Line:
    """One row of a results table.

    Attributes:
        name: The metric's label.
        values: The formatted value for each column.
        goal: The metric's target, as text.
        reached: Whether the target is met, or None if the metric has no target.
    """

    name: str
    values: tuple[str, ...]
    goal: str = ""
    reached: bool | None = None


def build_prompts(count: int) -> LabelledPrompts:
    """Build `count` prompts that cycle through all (action, place) pairs, with random wordings and class words."""
    rng = np.random.default_rng(SEED)
    numbers = np.arange(count)
    actions = numbers % len(language.ACTIONS)
    places = (numbers // len(language.ACTIONS) + numbers) % len(language.PLACES)
    words = rng.integers(0, [len(language.CLASS_WORDS), language.VARIANTS], (count, 2))
    prompts = [
        language.caption(int(a), int(p), class_word=language.CLASS_WORDS[word], variant=int(variant))
        for a, p, (word, variant) in zip(actions, places, words)
    ]
    return LabelledPrompts(prompts, actions, places)


def make_clips(recipe: Recipe, asked: LabelledPrompts, device: str, say: Say) -> Clips:
    """Create three clips per prompt, and return them keyed by source.

    The sources are the video model (`generated`), the ground-truth renderer (`renderer`), and the rendered clips after
    VAE encoding and decoding (`autoencoder`).
    """
    count = len(asked.prompts)
    sampling = recipe.sampling
    seeds = np.arange(SEED, SEED + count)
    people = sample_people(count, SEED)
    poses = None
    if recipe.name == "demo":  # Compare each model with the movements on which it was trained.
        poses = simple_paths(asked.actions, np.random.default_rng(SEED))
    rendered = render_clips(
        people, asked.actions, asked.places, seeds, frames=sampling.frames, size=sampling.height, poses=poses
    ).frames
    backbone = load_backbone(recipe, device=device)
    generated = []
    decoded = []
    for start in range(0, count, BATCH):
        batch = slice(start, start + BATCH)
        generated.append(backbone.decode(backbone.sample(asked.prompts[batch], seeds[batch].tolist())))
        decoded.append(backbone.decode(backbone.encode_video(rendered[batch])))
        say(f"{min(start + BATCH, count)} of {count} clips generated")
    return dict(zip(SOURCES, (np.concatenate(generated), rendered, np.concatenate(decoded)), strict=True))


def measure_clips(
    metrics: Metrics, clips: NDArray[np.uint8], prompts: Sequence[str], fps: float
) -> list[dict[str, Any]]:
    """Return the evaluation metrics of each clip, plus two pixel metrics called `change` and `second`.

    `change` is the mean absolute difference between consecutive frames, and `second` is the mean absolute second
    difference over time. Both are in grey levels (0..255). The second difference is small for smooth motion and large
    for flicker.
    """
    rows = []
    for start in range(0, len(clips), BATCH):
        batch = slice(start, start + BATCH)
        samples = [Sample(frames, fps, prompt) for frames, prompt in zip(clips[batch], prompts[batch])]
        rows += metrics.measure_many(samples)
    for row, frames in zip(rows, clips):
        for name, order in (("change", 1), ("second", 2)):
            row[name] = float(np.abs(np.diff(frames.astype(np.float32), n=order, axis=0)).mean())
    return rows


def faces(metrics: Metrics, clips: NDArray[np.uint8]) -> list[NDArray[np.float64]]:
    """Return an array of unit-length face embeddings for each clip, with one row per frame that shows a face.

    Raises:
        ValueError: The recipe has no face recogniser for evaluation.
    """
    if metrics.faces is None:
        raise ValueError("the recipe has no face recogniser for evaluation; set evaluation.identity")
    embeddings = [metrics.faces.embed(frames).astype(np.float64) for frames in clips]
    return [rows[~np.isnan(rows).any(1)] for rows in embeddings]


def between_clips(embeddings: Sequence[NDArray[np.float64]]) -> NDArray[np.float64]:
    """Return the cosine similarity between the mean face embeddings of every pair of clips."""
    means = np.stack([rows.mean(0) for rows in embeddings if len(rows)])
    people = means / np.linalg.norm(means, axis=1, keepdims=True)
    return np.asarray((people @ people.T)[np.triu_indices(len(people), 1)], dtype=np.float64)


def within_clips(embeddings: Sequence[NDArray[np.float64]]) -> float:
    """Return the mean face similarity between two frames of the same clip, which measures identity stability."""
    cosines = [(rows @ rows.T)[np.triu_indices(len(rows), 1)].mean() for rows in embeddings if len(rows) > 1]
    return float(np.mean(cosines))


def clip_lines(
    rows: dict[str, list[dict[str, Any]]], embeddings: dict[str, list[NDArray[np.float64]]]
) -> Iterator[Line]:
    """Yield one table row per metric, comparing generated clips, rendered clips and VAE reconstructions.

    `rows` maps each of these sources to its per-clip metrics, and `embeddings` maps it to its face embeddings.
    """

    def values(name: str) -> list[NDArray[np.float64]]:
        return [np.array([row[name] for row in rows[source]], dtype=np.float64) for source in SOURCES]

    def ratio_line(title: str, name: str, digits: int, tolerance: float) -> Line:
        columns = values(name)
        texts = []
        ratios = []
        for column in columns:
            paired = np.column_stack([column, columns[1]])
            paired = paired[~np.isnan(paired).any(1)]
            # Every clip shows a different person, so the bootstrap resamples individual clips.
            interval = hierarchical(paired, [0] * len(paired), statistic=ratio)
            assert interval is not None, f"no clip has {name}"
            low = interval.low
            high = interval.high
            bounds = f" [{low:.2f}, {high:.2f}]" if low is not None and high is not None else ""
            texts.append(
                f"{np.nanmean(column):.{digits}f}"
                + ("" if column is columns[1] else f", × {interval.mean:.2f}{bounds}")
            )
            ratios.append(interval.mean)
        return Line(title, tuple(texts), f"within {tolerance:.0%}", abs(ratios[0] - 1) <= tolerance)

    def absolute_line(title: str, columns: Sequence[float], goal: str = "", minimum: float | None = None) -> Line:
        texts = tuple(f"{value:.3f}" for value in columns)
        return Line(title, texts, goal, None if minimum is None else columns[0] >= minimum)

    recognised = [float(np.nanmean(column)) for column in values("action")]
    yield absolute_line("actions recognised", recognised, ">= 0.90", 0.90)
    lowest = [min(by_action(rows[source], "action")) for source in SOURCES]
    yield absolute_line("least recognised action", lowest, ">= 0.75", 0.75)
    yield absolute_line("places recognised", [float(np.nanmean(column)) for column in values("place")], ">= 0.97", 0.97)
    yield ratio_line("temporal consistency", "temporal_consistency", 3, 0.10)
    yield ratio_line("temporal flickering (VBench; 1 is a frozen clip)", "temporal_flickering", 4, 0.10)
    yield ratio_line("first difference of frames, grey levels", "change", 2, 0.10)
    yield ratio_line("second difference of frames, grey levels", "second", 2, 0.10)
    yield ratio_line("warp error: change that flow does not explain, grey levels", "warp_error", 2, 0.10)
    yield ratio_line("optical flow (dynamic magnitude)", "dynamic_magnitude", 2, 0.15)
    yield ratio_line("head motion", "head_motion", 3, 0.15)
    yield absolute_line("frames with a face", [float(np.nanmean(column)) for column in values("face_detect_rate")])
    yield absolute_line(
        "face similarity between frames of one clip", [within_clips(embeddings[source]) for source in SOURCES]
    )
    count = len(language.ACTIONS)
    least_stable = [min(within_clips(embeddings[source][a::count]) for a in range(count)) for source in SOURCES]
    yield absolute_line("the same, for the least stable action", least_stable)
    between = [between_clips(embeddings[source]) for source in SOURCES]
    moments = [(values.mean(), values.std()) for values in between]
    reached = abs(moments[0][0] - moments[1][0]) <= 0.05 and abs(moments[0][1] / moments[1][1] - 1) <= 0.15
    texts = tuple(f"{mean:.3f} ± {deviation:.3f}" for mean, deviation in moments)
    yield Line("face similarity between different clips", texts, "mean within 0.05, ± within 15%", bool(reached))


def by_action(rows: Sequence[dict[str, Any]], name: str) -> list[float]:
    """Return the mean of the metric `name` for each action.

    `rows` holds one dict of metrics per clip. Clip i must show the action with index `i % len(ACTIONS)`.
    """
    count = len(language.ACTIONS)
    return [float(np.nanmean([np.nan if r[name] is None else r[name] for r in rows[a::count]])) for a in range(count)]


def action_lines(rows: dict[str, list[dict[str, Any]]]) -> Iterator[Line]:
    """Yield one table row per action, comparing generated clips with rendered clips.

    A row shows how often the action is recognised, the amount of optical flow and the head motion.
    """
    recognised = [by_action(rows[source], "action") for source in SOURCES]
    for number, action in enumerate(language.ACTIONS):
        texts = [f"{values[number]:.2f}" for values in recognised[:2]]
        for name in ("dynamic_magnitude", "head_motion"):
            generated, rendered = (by_action(rows[source], name)[number] for source in SOURCES[:2])
            texts.append(f"{generated:.2f} / {rendered:.2f}")
        yield Line(action, tuple(texts))


def network_lines(count: int) -> Iterator[Line]:
    """Evaluate the reward networks on `count` unseen people or clips, and yield the results as table rows.

    Each row compares one measured value with its quality target.
    """
    from magicid.world.training import identity, motion
    from magicid.world.training import prompt as train_prompt

    for name in ("identity", "identity_metric"):
        accuracy = identity.measure(WEIGHTS / name, people=count)["verification"]
        yield Line(f"{name}: verification of unseen people", (f"{accuracy:.4f}",), ">= 0.99", accuracy >= 0.99)
    flow = motion.measure(WEIGHTS / "motion", clips=count)
    yield Line("motion: end-point error, px", (f"{flow['epe']:.3f}",), "<= 0.5", flow["epe"] <= 0.5)
    for kind, title in (
        ("", "motion: error relative to DIS"),
        ("_degraded", "motion: error relative to DIS, degraded clips"),
    ):
        error_ratio = flow[f"epe{kind}"] / flow[f"dis_epe{kind}"]
        value = f"{error_ratio:.2f} ({flow[f'epe{kind}']:.3f} / {flow[f'dis_epe{kind}']:.3f} px)"
        yield Line(title, (value,), "<= 0.5", error_ratio <= 0.5)
    rating = train_prompt.measure(WEIGHTS / "prompt", clips=count)
    for wrong in ("action", "place", "both"):
        auc = rating[f"auc_{wrong}"]
        yield Line(f"prompt: AUC against wrong {wrong}", (f"{auc:.4f}",), ">= 0.95", auc >= 0.95)
    size = sum(file.stat().st_size for file in WEIGHTS.rglob("*") if file.is_file()) / 1e6
    yield Line("all weights, MB", (f"{size:.1f}",), "<= 45", size <= 45)


def markdown(heads: Sequence[str], lines: Sequence[Line], *, goals: bool = True) -> str:
    """Format the lines as a Markdown table that ends with a newline."""
    columns = [*heads, *(["goal", "reached"] if goals else [])]
    verdicts = {True: "yes", False: "**no**", None: ""}
    rows = [[line.name, *line.values, *([line.goal, verdicts[line.reached]] if goals else [])] for line in lines]
    return table(columns, rows, left=len(columns))


def measure(recipe: Recipe, count: int, *, device: str = "cpu", sheet: Path | None = None, say: Say = print) -> str:
    """Compare generated clips, rendered clips and VAE reconstructions, and return two Markdown tables.

    Each source contributes `count` clips. The first table has one row per metric, and the second has one row per
    action. If `sheet` is set, an image with sample frames is saved to that path.
    """
    asked = build_prompts(count)
    clips = make_clips(recipe, asked, device, say)
    if sheet is not None:
        sheet.parent.mkdir(parents=True, exist_ok=True)
        contact_sheet(clips["generated"], clips["renderer"], asked.prompts).save(sheet, optimize=True)
    metrics = Metrics.from_recipe(recipe, device)
    rows = {}
    embeddings = {}
    for source in SOURCES:
        rows[source] = measure_clips(metrics, clips[source], asked.prompts, recipe.sampling.fps)
        embeddings[source] = faces(metrics, clips[source])
        say(f"clips measured: {source}")
    sampling = recipe.sampling
    return "\n".join(
        [
            f"{count} clips, {sampling.steps} steps, guidance {sampling.guidance_scale:g}, shift {sampling.shift:g}:\n",
            markdown(["", "generated", "renderer", "renderer after VAE round trip"], [*clip_lines(rows, embeddings)]),
            markdown(
                [
                    "action",
                    "recognised, generated",
                    "recognised, rendered",
                    "flow, generated / rendered",
                    "head motion, generated / rendered",
                ],
                [*action_lines(rows)],
                goals=False,
            ),
        ]
    )


def main(arguments: Sequence[str] | None = None) -> None:
    """Parse the command line and print the tables. Recipe keys can be overridden with --section.key=value."""
    parser = argparse.ArgumentParser(prog="python -m magicid.laboratory.face_world", description=__doc__)
    parser.add_argument("--recipe", default="face-world", help="face world recipe to evaluate")
    parser.add_argument(
        "--clips", type=int, default=200, help="number of clips per source, and of test samples per network"
    )
    parser.add_argument("--device", default="cpu", help="torch device")
    parser.add_argument("--sheet", type=Path, help="write a PNG that compares generated and rendered clips")
    parser.add_argument("--only", choices=("clips", "networks"), help="run only this part of the evaluation")
    options, overrides = parser.parse_known_args(arguments)
    if options.clips < len(language.ACTIONS):
        parser.error(f"--clips must be {len(language.ACTIONS)} or more, so that every action has a clip")
    recipe = recipes.load(options.recipe, recipes.parse_overrides(overrides))
    if options.only != "networks":
        print(measure(recipe, options.clips, device=options.device, sheet=options.sheet))
    if options.only != "clips":
        print(markdown(["network", "value"], [*network_lines(options.clips)]))


if __name__ == "__main__":
    main()
