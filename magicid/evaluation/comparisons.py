"""Markdown sections of the results document that compare training methods with each other and with the MagicID paper.

Each `MetricRow` measures one clip. Its `method` is, for example, `sft` (fine-tuning on the photos) or `hpo` (Hybrid
Preference Optimization, the paper's method). Its `setting` labels changed recipe keys, and is empty for the defaults.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from magicid.evaluation import headline, paper, results
from magicid.evaluation._row_selection import steps_text
from magicid.evaluation.cells import cell, measured_metrics, method_label, number
from magicid.evaluation.intervals import difference, ratio
from magicid.evaluation.names import MEASURES, MOTIONS, display_names, method_name
from magicid.schema import MetricRow
from magicid.utils.markdown import table

_COMPARISON_FIELDS = ("method", "setting", "step", "curve")
DIFFERENCES = ("face_sim", "traits", "dynamic_magnitude", "head_motion", "warp_error", "action", "prompt_score")

_CURVE_NOTE = (
    "Self-reconstruction is training on the photos alone. Its checkpoints, starting from the base model, form a curve "
    "of motion against face similarity. Each method is compared with the point of the curve that has the same face "
    "similarity, and with the point that has the same motion, on the same people, prompts and seeds (see "
    "`magicid.evaluation.headline`). An asterisk means that the curve never reaches the method's value, so its nearest "
    "checkpoint is used. The counts are the clips and training runs that the method shares with every checkpoint."
)


def against_reconstruction(rows: Sequence[MetricRow], threshold: float | None) -> str:
    """Return a Markdown section that compares each method with training on the photos alone (self-reconstruction).

    It compares motion at equal face similarity, and face similarity at equal motion. It also gives action accuracy
    relative to the base model. If `threshold` is set, it adds the fraction of clips whose face similarity exceeds the
    threshold. The result is an empty string if there is nothing to compare.
    """
    by_person = results.group_rows(headline.compare_with_baselines(rows), _COMPARISON_FIELDS)
    if not by_person:
        return ""
    usual_rows = results.of_usual_length(rows)
    curves = ("base", *headline.RECONSTRUCTION)
    hpo = [row for row in usual_rows if row.method in curves or (row.method, row.setting) == ("hpo", "")]
    by_prompt = results.group_rows(headline.compare_with_baselines(hpo, "prompt"), _COMPARISON_FIELDS)
    last = results.last_by_method(rows)
    base = [row for row in usual_rows if row.method == "base"]
    motions = [MEASURES[name].name for name in MOTIONS]
    headers = ["method", "steps", "compared with", "clips / runs"]
    headers += [f"{name} ratio at equal face similarity" for name in motions]
    headers += [*(f"face similarity gain at equal {name}" for name in motions), "action accuracy relative to base"]
    headers += [f"face similarity > {threshold:g}"] if threshold is not None else []
    lines = []
    for compared, by_motion in by_person.items():
        method, setting, step, curve = compared
        estimates = [result.motion for result in by_motion]
        clips = f"{max(value.clips for value in estimates)} / {max(value.seeds for value in estimates)}"
        method_rows = last[method, setting, step]
        cells = [cell(results.compare(method_rows, base, "action", ratio), 2)]
        cells += [cell(results.share_above(method_rows, "face_sim", threshold), 2)] if threshold is not None else []
        labels = [method_label(method, setting), steps_text(method_rows), method_label(*curve)]
        lines.append([*labels, clips, *_curve_cells(by_motion), *cells])
        if (method, setting) == ("hpo", ""):
            prompt_cells = _curve_cells(by_prompt[compared])
            lines.append(
                ["as above, resampling prompts instead of people", "", "", "", *prompt_cells, *([""] * len(cells))]
            )
    return f"## Comparison with self-reconstruction\n\n{table(headers, lines, left=3)}\n{_CURVE_NOTE}\n"


def _curve_cells(by_motion: Sequence[headline.BaselineComparison]) -> list[str]:
    """Format the table cells that compare one method with a baseline trained on the photos alone.

    The motion ratios come first, followed by the face similarity gains. An asterisk means that the method lies outside
    the range of the baseline's checkpoints, so it was compared with the nearest checkpoint.
    """
    by_measure = {result.measure: result for result in by_motion}
    ordered = [by_measure.get(name) for name in MOTIONS]
    motions = [cell(result.motion, 2) + "*" * (not result.reached[0]) if result else "–" for result in ordered]
    return motions + [cell(result.identity, 3) + "*" * (not result.reached[1]) if result else "–" for result in ordered]


def minus_hpo(rows: Sequence[MetricRow]) -> str:
    """Return a Markdown section that shows the effect of each ablation, as its metrics minus those of HPO.

    Each method's final adapters are compared with HPO on clips with the same person, prompt and seed. The baseline is
    HPO without a `setting`, or else the first HPO in `rows`. The result is an empty string if there is nothing to
    compare.
    """
    last = results.last_by_method(rows)
    baseline = min((row.setting for row in rows if row.method == "hpo"), key=bool, default="")
    hpo = next((method_rows for key, method_rows in last.items() if key[:2] == ("hpo", baseline)), [])
    measures = measured_metrics(hpo, DIFFERENCES)
    lines = []
    for (method, setting, _), method_rows in last.items():
        cells = _difference_cells(method_rows, hpo, measures) if method_rows is not hpo else []
        if cells:
            lines.append([method_label(method, setting), steps_text(method_rows), *cells])
    if not lines:
        return ""
    text = table(["method", "steps", "N", *display_names(measures)], lines)
    return (
        f"## Paired differences from {method_label('hpo', baseline)}\n\n{text}\n"
        "Each value is the method minus HPO, over clips with the same person, prompt and seed. With several training "
        "runs, the training seed must also match. N is the number of clips that both methods have.\n"
    )


def _difference_cells(first: Sequence[MetricRow], second: Sequence[MetricRow], measures: Sequence[str]) -> list[str]:
    """Return table cells with the number of matching clips, followed by `first - second` for each metric.

    `first` and `second` are the rows of two methods. The result is [] if the methods have no matching clips.
    """
    differences = [results.compare(second, first, name, _second_minus_first) for name in measures]
    if not any(differences):
        return []
    cells = [cell(interval, MEASURES[name].digits) for name, interval in zip(measures, differences)]
    return [str(max(interval.clips for interval in differences if interval)), *cells]


def _second_minus_first(means: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return means[..., 1] - means[..., 0].

    The reversed order lets callers pass the base model to `results.compare` as its second method. Only in that position
    is an untrained model paired with every training run of the other method.
    """
    return -difference(means)


def beside_paper(rows: Sequence[MetricRow], reference: Sequence[MetricRow]) -> str:
    """Return a Markdown section that shows the measured values next to those in the paper's three tables.

    `reference` holds the reference clips' rows for the Fréchet video distance (FVD). If it is empty, FVD is omitted.
    The section is empty if none of the measured methods appears in those tables.
    """
    last = results.last_by_method(rows)
    by_method = {method: members for (method, setting, _), members in last.items() if not setting}
    names = {
        method: method_name(method) + (f", {steps_text(members)} steps" if step else "")
        for (method, setting, step), members in last.items()
        if not setting
    }
    if not any(row.method(by_method) for paper_table in paper.TABLES for row in paper_table.rows):
        return ""
    measures = measured_metrics([row for members in by_method.values() for row in members], results.MEASURES)

    def format_cell(method: str, measure: str) -> str:
        if measure == paper.FVD:
            return number(results.fvd(by_method[method], reference), 1)
        return cell(results.estimate(by_method[method], measure), MEASURES[measure].digits, len(by_method[method]))

    available = [*measures, *([paper.FVD] if reference else [])]
    tables = "\n".join(
        paper.markdown(paper_table, names, available, format_cell)
        + _ablation_differences(paper_table, by_method, measures)
        for paper_table in paper.TABLES
    )
    return (
        f"## Comparison with the paper\n\n{tables}\n"
        "The paper used 40 people, 40 prompts and 61-frame clips from HunyuanVideo. The measured columns have the "
        "conditions given under the first table and include only methods without a custom setting. If the model or "
        "data differ from the paper's, compare the ranking of the methods, not the values.\n"
    )


def _ablation_differences(
    paper_table: paper.PaperTable, by_method: Mapping[str, Sequence[MetricRow]], measures: Sequence[str]
) -> str:
    """Return a Markdown table of the measured effect of each component in one of the paper's ablation tables.

    In the paper's tables 2 and 3, each method adds one component to the previous method. The effect is the difference
    between the two. The result is an empty string for table 1, or if fewer than two of the methods were measured.
    """
    if not paper_table.steps:
        return ""
    measures = [name for name in DIFFERENCES if name in measures]
    methods = [method for row in paper_table.rows if (method := row.method(by_method))]
    lines = []
    for previous, method in itertools.pairwise(methods):
        cells = _difference_cells(by_method[method], by_method[previous], measures)
        lines += [[f"{method_name(method)} minus {method_name(previous)}", *cells]] if cells else []
    return f"\n{table(['paired difference', 'N', *display_names(measures)], lines)}" if lines else ""
