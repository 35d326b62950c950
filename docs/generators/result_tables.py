"""Builds the tables of face-world results from the per-clip measurements in docs/results/."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from functools import cache
from typing import NamedTuple

from docs.generators.job_results import DATA
from magicid.evaluation import results
from magicid.evaluation.intervals import Interval, ratio
from magicid.recipe.recognisers import SAME_PERSON
from magicid.schema import MetricRow
from magicid.utils import markdown


class Source(NamedTuple):
    """The clips of a table's row. `step` is needed only if the file has the method at several steps."""

    file: str
    method: str
    step: int | None = None


STAGES = {
    "Base model": Source("job", "base"),
    "After SFT": Source("job", "sft"),
    "**Published adapter**": Source("job", "published"),
}
SFT_LENGTHS = {
    "50 SFT steps and HPO": Source("sft-lengths", "hpo_after_50"),
    "150 SFT steps": Source("sft-lengths", "sft_captions", 150),
    "**150 SFT steps and HPO**": Source("sft-lengths", "hpo_after_150"),
}
LOSSES = {
    "SFT": Source("dev-parts", "sft_captions"),
    "**HPO with all parts**": Source("dev-parts", "hpo"),
    "Without the face-identity loss": Source("dev-parts", "no_face_loss"),
    "Without motion guidance": Source("dev-parts", "no_motion_guidance"),
    "Without the preference loss": Source("dev-parts", "no_pairs"),
    "Without the colour loss": Source("dev-parts", "no_colour_loss"),
}
_MEANS = {  # heading -> the metric and its format
    "Face similarity": ("face_sim", "z.2f"),
    "Colours": ("trait_colours", ".0%"),
    "Traits": ("traits", ".0%"),
    "Face consistency": ("face_consistency", ".2f"),
    "Action accuracy": ("action", ".0%"),
}
_SHARES_OF_BASE = {
    "Motion": "dynamic_magnitude",
    "Head motion": "head_motion",
    "Warp error": "warp_error",
    "Prompt score": "prompt_score",
}
_UNMEASURED = "–"


def blocks() -> dict[str, str]:
    """Return each table by the name of its generated block."""
    columns = ["Face similarity", "Verified", "Colours", "Traits", *_SHARES_OF_BASE]
    summary = _table(STAGES, ["Verified", "Colours", "Traits", "Motion", "Prompt score"])
    return {
        "results-summary": f"{_ready()}\n\n{summary}",
        "results": _table(STAGES, [*columns, "Face consistency", "Action accuracy"], intervals_for="published"),
        "results-sft-lengths": _table(SFT_LENGTHS, columns, intervals_for="hpo_after_150"),
        "results-losses": _table(LOSSES, columns),
    }


def _ready() -> str:
    verdicts = json.loads((DATA / "job.json").read_text(encoding="utf-8"))
    states = [verdict["state"] for verdict in verdicts.values()]
    ready = states.count("ready")
    check = "[the automatic quality check](docs/reference/report.md) of face, colours, motion and prompt following"
    return f"**{ready} of the {len(states)} people {'passes' if ready == 1 else 'pass'} {check}.**"


def _table(rows: Mapping[str, Source], columns: Sequence[str], intervals_for: str = "") -> str:
    """Return a table without the columns that no row has measured, and with intervals for one method."""
    cells = {
        column: [_cell(source, column, source.method == intervals_for) for source in rows.values()]
        for column in columns
    }
    measured = {column: values for column, values in cells.items() if set(values) != {_UNMEASURED}}
    return markdown.table(["Model", *measured], zip(rows, *measured.values()))


def _cell(source: Source, column: str, with_interval: bool) -> str:
    by_method = _clips(source.file)
    clips = [clip for clip in by_method[source.method] if source.step in (None, clip.step)]
    value, form = _estimate(clips, by_method["base"], column)
    if value is None:
        return _UNMEASURED
    interval = f" [{value.low:{form}}, {value.high:{form}}]".replace("%", "") if with_interval else ""
    return f"{value.mean:{form}}{interval}"


def _estimate(clips: Sequence[MetricRow], base: Sequence[MetricRow], column: str) -> tuple[Interval | None, str]:
    """Return a column's value and its format."""
    if column == "Verified":
        return results.share_above(clips, "face_sim", SAME_PERSON), ".0%"
    if column in _SHARES_OF_BASE:
        return results.compare(clips, base, _SHARES_OF_BASE[column], ratio), ".0%"
    metric, form = _MEANS[column]
    return results.estimate(clips, metric), form


@cache
def _clips(file: str) -> dict[str, list[MetricRow]]:
    """Return a file's clips by method."""
    rows = results.read([str(DATA / f"{file}.parquet")])
    return {method: clips for (method,), clips in results.group_rows(rows, ["method"]).items()}
