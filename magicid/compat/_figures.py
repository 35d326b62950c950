"""The plotting functions of version 0.1.0, which returned encoded pictures instead of a figure."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import matplotlib
from matplotlib.figure import Figure

from magicid.evaluation import figures, results
from magicid.evaluation._figure_style import STYLE, render_figure
from magicid.schema import MetricRow


def identity_against_motion(rows: Sequence[MetricRow], motion: str = "dynamic_magnitude") -> figures.Pictures:
    """Plot a motion metric against face similarity, as SVG and PNG."""
    return _render(lambda: figures.identity_against_motion(rows, motion))


def by_setting(rows: Sequence[MetricRow], key: str) -> figures.Pictures:
    """Plot the last step's metrics against the value of a recipe key, as SVG and PNG."""
    lines = figures.setting_lines(results.last_steps(rows), key)
    return _render(lambda: figures.by_setting(lines, key))


def _render(plot: Callable[[], Figure]) -> figures.Pictures:
    with matplotlib.rc_context(STYLE):  # type: ignore[arg-type]  # The stubs want literal keys.
        return render_figure(plot())
