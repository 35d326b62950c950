"""The style of the result figures, and their rendering as SVG and PNG."""

from __future__ import annotations

import io

from matplotlib.figure import Figure

STYLE = {
    "svg.hashsalt": "magicid",
    "svg.fonttype": "path",
    "font.size": 9,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "grid.color": "#e5e7eb",
    "grid.linewidth": 0.6,
    "axes.axisbelow": True,
    "legend.frameon": False,
    "figure.constrained_layout.use": True,
}
Pictures = dict[str, bytes]


def render_figure(figure: Figure) -> Pictures:
    pictures = {}
    for kind, metadata in (("svg", {"Date": None}), ("png", {"Software": None})):
        data = io.BytesIO()
        figure.savefig(data, format=kind, dpi=150, metadata=metadata)
        pictures[kind] = data.getvalue()
    return pictures
