"""Builds the results document: a table of all methods with confidence intervals, comparisons and figures."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Any

from magicid import storage
from magicid.evaluation import comparisons, figures, results
from magicid.evaluation._row_selection import by_step, steps_text
from magicid.evaluation.cells import cell, measured_metrics, method_label, number
from magicid.evaluation.intervals import LEVEL
from magicid.evaluation.metrics.video import LEAST_CLIPS
from magicid.evaluation.names import MEASURES, display_names
from magicid.schema import MetricRow
from magicid.utils.markdown import table
from magicid.utils.terminal import escape_controls

_MARKUP = re.compile(r"[\\<>\[\]*_&]")


def write(
    rows: Sequence[MetricRow],
    folder: str,
    reference: Sequence[MetricRow] = (),
    threshold: float | None = None,
    notes: Sequence[str] = (),
) -> list[str]:
    """Write results.md, results.json and the figures (SVG and PNG), and return the sorted file names.

    Args:
        rows: Metric rows of all methods. A figure is omitted if the rows have no data for it.
        folder: Output directory, as a path or fsspec URL.
        reference: Metric rows of the reference clips for the Fréchet video distance. If empty, the synthetic
            ground-truth clips in `rows` (method `renderer`) are used. Without those, the distance is omitted.
        threshold: If given, the document also reports the fraction of clips whose face similarity exceeds this value.
        notes: Plain sentences to list under the first table, for example about the people who failed.
    """
    if not reference:
        renderer_rows = [row for row in results.of_usual_length(rows) if row.method == "renderer"]
        reference = [row for row in renderer_rows if row.video_features]
    images = figures.draw_all(rows)
    files = {f"{name}.{kind}": data for name, pictures in images.items() for kind, data in pictures.items()}
    files["results.json"] = (json.dumps({**to_json(rows, reference), "notes": list(notes)}, indent=1) + "\n").encode()
    files["results.md"] = to_markdown(rows, reference, list(images), threshold, notes).encode()
    for name, data in files.items():
        storage.write_bytes(storage.join(folder, name), data)
    return sorted(files)


def to_markdown(
    rows: Sequence[MetricRow],
    reference: Sequence[MetricRow] = (),
    drawn: Sequence[str] = (),
    threshold: float | None = None,
    notes: Sequence[str] = (),
) -> str:
    """Return the results document as Markdown.

    `drawn` lists the names of the figures to include. Each is linked as `NAME.svg` in the document's folder.
    """
    parts = [
        "# Results\n",
        _methods_table(rows, reference) + _list_of(notes),
        comparisons.against_reconstruction(rows, threshold),
        comparisons.minus_hpo(rows),
    ]
    parts += [f"![{figures.TITLES[name]}]({name}.svg)\n" for name in drawn]
    if len({row.method for row in rows}) > 1:
        parts.append(comparisons.beside_paper(rows, reference))
    return "\n".join(parts)


def _list_of(notes: Sequence[str]) -> str:
    """Return a Markdown list. The notes may quote users' file names, which must not become markup."""
    items = [_MARKUP.sub(r"\\\g<0>", escape_controls(note)) for note in notes]
    return "".join(f"\n- {item}" for item in items) + "\n" if items else ""


def to_json(rows: Sequence[MetricRow], reference: Sequence[MetricRow] = ()) -> dict[str, Any]:
    """Return the content of results.json.

    It contains the measurement conditions, and each metric's mean and confidence interval. `final` has them for the
    final adapters of each method and setting, and `methods` for everyone's last adapter up to each training step.
    """

    def summary(group: tuple[Any, ...], members: Sequence[MetricRow]) -> dict[str, Any]:
        estimates = {name: results.estimate(members, name) for name in results.MEASURES}
        return {
            **dict(zip(results.BY, group)),
            "clips": len(members),
            "fvd": results.fvd(members, reference),
            "measures": {name: vars(estimate) if estimate else None for name, estimate in estimates.items()},
        }

    methods = results.group_rows(results.of_usual_length(rows), ["method", "setting"])
    return {
        "level": LEVEL,
        "conditions": conditions(rows),
        "methods": [summary((*key, step), part) for key, own in methods.items() for step, part in by_step(own).items()],
        "final": [summary(group, members) for group, members in results.last_by_method(rows).items()],
    }


def conditions(rows: Sequence[MetricRow]) -> dict[str, Any]:
    """Summarise what was measured: the numbers of people, prompts, seeds and clips, the clip sizes and the models."""

    def distinct(name: str) -> list[Any]:
        return sorted({getattr(row, name) for row in rows if getattr(row, name) != ""})

    return {
        "people": len({row.identity_id for row in rows}),
        "prompts": len({row.prompt for row in rows}),
        "seeds": len({row.seed for row in rows}),
        "training_seeds": len({row.train_seed for row in rows}),
        "clips": len(rows),
        "nulls": sum(row.error is not None for row in rows),
        "sizes": sorted({f"{row.frames} frames of {row.width}x{row.height} at {row.fps} fps" for row in rows}),
        "base_sha256": distinct("base_sha256"),
        "adapters": len(distinct("adapter_sha256")),
    }


def _methods_table(rows: Sequence[MetricRow], reference: Sequence[MetricRow]) -> str:
    last = results.last_steps(rows)
    measures = measured_metrics(last, results.MEASURES)
    headers = [
        "method",
        "steps",
        "N",
        *display_names(measures),
        *([f"FVD to {len(reference)} clips"] if reference else []),
    ]
    lines = []
    groups = results.last_by_method(rows)
    for (method, setting, _), method_rows in groups.items():
        cells = [
            cell(results.estimate(method_rows, measure), MEASURES[measure].digits, len(method_rows))
            for measure in measures
        ]
        cells += [number(results.fvd(method_rows, reference), 1)] if reference else []
        lines.append([method_label(method, setting), steps_text(method_rows), str(len(method_rows)), *cells])
    counts = conditions(last)
    sizes = "; ".join(counts["sizes"])
    return (
        f"{table(headers, lines)}\n"
        f"Each cell shows the mean and its {LEVEL:.0%} confidence interval, from a hierarchical bootstrap over people, "
        "training seeds and clips. All people have equal weight. A run counts each person's published adapter. "
        "Among a study's checkpoints, the last one counts that does not exceed the step count of Hybrid Preference "
        "Optimization (HPO), a variant of Diffusion-DPO. SFT is "
        "supervised fine-tuning. The metrics are defined in `magicid.evaluation.metrics`.\n\n"
        f"People: {counts['people']}. Prompts: {counts['prompts']}. Training seeds: {counts['training_seeds']}. "
        f"Clip size: {sizes}. Clips with a failed measurement: {counts['nulls']}."
        f"{' The number of clips without a value is given in parentheses.' if counts['nulls'] else ''}"
        f"{_small_sample_warning(list(groups.values()), reference)}\n"
    )


def _small_sample_warning(groups: Sequence[Sequence[MetricRow]], reference: Sequence[MetricRow]) -> str:
    """Return a warning if a Fréchet distance is computed from too few clips, or else an empty string."""
    counts = [sum(row.video_features is not None for row in rows) for rows in (*groups, reference)]
    if not reference or min(counts) >= LEAST_CLIPS:
        return ""
    return (
        f" The Fréchet video distances (FVD) use sets of {min(counts)} to {max(counts)} clips. With fewer than "
        f"{LEAST_CLIPS} clips, the distance is biased upwards."
    )
