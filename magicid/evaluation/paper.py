"""The results that the MagicID paper reports, for comparison with measured results.

Source: "MagicID: Hybrid Preference Optimization for ID-Consistent and Dynamic-Preserved Video Customization" (2025),
Tables 1-3. The paper used 40 people, 40 prompts and 61-frame clips from HunyuanVideo. Its "dynamic degree" exceeds 1,
so it cannot be VBench's fraction of dynamic clips. It appears to be the mean of the top 5% of flow magnitudes, from
which VBench computes that fraction.

This project has reproduced none of these numbers. For results from the synthetic face world, compare only the ranking
of the methods with the paper's.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from magicid.evaluation.names import MEASURES
from magicid.utils.markdown import table as markdown_table

if TYPE_CHECKING:
    from magicid.recipe import Evaluation

FVD = "fvd"


@dataclass(frozen=True)
class PaperRow:
    """One method in a table of the paper.

    Attributes:
        name: The method's name in the paper.
        here: The corresponding method names in this project, in order of preference.
        values: The paper's values, one per column.
    """

    name: str
    here: tuple[str, ...]
    values: tuple[float, ...]

    def method(self, methods: Collection[str]) -> str | None:
        """Return this project's name for the paper's method, choosing the first alternative that is in `methods`.

        The result is None if `methods` contains none of the alternatives.
        """
        return next((name for name in self.here if name in methods), None)


@dataclass(frozen=True)
class PaperTable:
    """One table of the paper.

    Attributes:
        columns: One (name in the paper, metrics) pair per column. The metrics are this project's equivalents of the
            column, in order of preference.
        steps: Whether the table is an ablation in which each row adds a component to the previous row.
    """

    title: str
    columns: tuple[tuple[str, tuple[str, ...]], ...]
    rows: tuple[PaperRow, ...]
    steps: bool = False


FACE = ("face sim", ("face_sim",))
MOTION = ("dynamic degree", ("dynamic_magnitude",))
# Without CLIP or SigLIP, the classifier's prompt score stands in for CLIP-T.
TEXT = ("CLIP-T", ("clip_t", "siglip_t", "prompt_score"))
_FILLED_BY = {  # A metric is measured if at least one of these keys in the recipe's `evaluation` section is set.
    "face_sim": ("identity",),
    "dynamic_magnitude": ("motion",),
    "temporal_consistency": ("clip", "classifier"),
    "clip_t": ("clip",),
    "siglip_t": ("clip",),
    "prompt_score": ("classifier",),
    "clip_i": ("clip", "classifier"),
    "siglip_i": ("clip",),
    FVD: ("video", "classifier"),
}
METHODS = PaperTable(
    "Table 1, methods",
    (
        FACE,
        MOTION,
        ("temporal consistency", ("temporal_consistency",)),
        TEXT,
        ("CLIP-I", ("clip_i", "siglip_i")),
        ("FVD", (FVD,)),
    ),
    (
        PaperRow("DreamBooth-LoRA", ("dreambooth",), (0.276, 5.690, 0.9922, 25.83, 46.55, 1423.55)),
        PaperRow("MagicMe", ("magicme",), (0.322, 5.332, 0.9924, 25.42, 62.45, 1438.66)),
        PaperRow("ID-Animator", ("ID-Animator",), (0.433, 10.33, 0.9938, 25.21, 49.33, 1558.33)),
        PaperRow("ConsisID", ("ConsisID",), (0.482, 9.26, 0.9811, 26.12, 63.88, 1633.21)),
        PaperRow("MagicID", ("hpo",), (0.600, 14.42, 0.9933, 26.28, 78.83, 1228.33)),
    ),
)
START = ("sft_moving_captions", "sft_captions", "sft_moving", "sft")  # Self-reconstruction only, at its last step.
WHOLE = ("p_id_dy", "no_copies", "hpo")  # Both pair types and all rewards. Preference-only variants come first.
PAIRS = PaperTable(
    "Table 2, pairs",
    (FACE, MOTION, TEXT),
    (
        PaperRow("none", START, (0.276, 5.690, 25.83)),
        PaperRow("P_id", ("p_id",), (0.605, 7.382, 25.94)),
        PaperRow("P_id and P_dy", WHOLE, (0.600, 14.42, 26.28)),
    ),
    steps=True,
)
REWARDS = PaperTable(
    "Table 3, rewards",
    (FACE, MOTION, TEXT),
    (
        PaperRow("identity", ("rewards_id",), (0.598, 6.332, 24.92)),
        PaperRow("identity, dynamics", ("rewards_id_dy",), (0.607, 12.33, 25.73)),
        PaperRow("all three", WHOLE, (0.600, 14.42, 26.28)),
    ),
    steps=True,
)
TABLES = (METHODS, PAIRS, REWARDS)


def markdown(
    table: PaperTable, methods: Mapping[str, str], measures: Collection[str], cell: Callable[[str, str], str]
) -> str:
    """Format one of the paper's tables as Markdown, with the measured values next to the paper's values.

    The text ends with a newline.

    Args:
        methods: The measured methods, mapped to their display names.
        measures: The metrics that were measured.
        cell: Function that formats a cell, given a method and a metric.
    """
    measured = [next((name for name in names if name in measures), None) for _, names in table.columns]
    headers = ["paper: " + table.title, "measured method"]
    for (name, _), measure in zip(table.columns, measured):
        headers += [f"{name} (paper)", *([f"{_display_name(measure)} (measured)"] if measure else [])]
    lines = []
    for row in table.rows:
        method = row.method(methods)
        cells = [row.name, methods[method] if method else "–"]
        for value, measure in zip(row.values, measured):
            cells += [f"{value:g}", *([cell(method, measure) if method else "–"] if measure else [])]
        lines.append(cells)
    return markdown_table(headers, lines, left=2)


def _display_name(measure: str) -> str:
    return "FVD" if measure == FVD else MEASURES[measure].name


def empty_columns(evaluation: Evaluation) -> dict[str, str]:
    """Return the columns of the paper's Table 1 that cannot be measured with these evaluation settings.

    The result maps each column's name to the recipe key that must be set to measure it.
    """
    return {
        name: f"evaluation.{_FILLED_BY[measures[0]][0]}"
        for name, measures in METHODS.columns
        if not any(getattr(evaluation, key) for measure in measures for key in _FILLED_BY[measure])
    }
