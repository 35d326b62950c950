"""The non-inferiority margins of a comparison: how much a run may lose against the baseline and count as no worse."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from magicid.errors import MagicIDError


@dataclass(frozen=True)
class Margin:
    """An acceptable loss, in the measure's unit or in percent of the baseline's mean."""

    value: float
    is_percent: bool = False

    def __str__(self) -> str:
        return f"{self.value:g}{'%' if self.is_percent else ''}"

    def absolute(self, baseline: float) -> float:
        """Return the margin in the measure's unit."""
        return abs(baseline) * self.value / 100 if self.is_percent else self.value


Margins = Mapping[str, Margin]
DEFAULT_MARGINS: Margins = {
    "likeness": Margin(0.05),
    "motion": Margin(10, is_percent=True),
    "jitter": Margin(10, is_percent=True),
    "prompt": Margin(10, is_percent=True),
    "colours": Margin(3),
}
MARGIN_HELP = (
    "`MEASURE=VALUE`: the loss that counts as no worse. May be repeated. The defaults are "
    + ", ".join(f"{measure}={margin}" for measure, margin in DEFAULT_MARGINS.items())
    + "."
)


def parse_margins(texts: Iterable[str]) -> Margins:
    """Return the default margins with changes such as `motion=20%`. Raises MagicIDError."""
    margins = dict(DEFAULT_MARGINS)
    for text in texts:
        match = re.fullmatch(r"(\w+)=(\d*\.?\d+)(%?)", text)
        if not match or match[1] not in margins:
            action = f"write it like likeness=0.03 or motion=20%, for one of {', '.join(margins)}"
            raise MagicIDError(f"cannot read the margin {text!r}", action)
        measure = match[1]
        default = DEFAULT_MARGINS[measure]
        margin = Margin(float(match[2]), is_percent=bool(match[3]))
        if margin.is_percent != default.is_percent:  # Otherwise, motion=0.2 could mean 20% or 0.2 pixels.
            raise MagicIDError(f"the margin {text} has the wrong unit", f"write it like {measure}={default}")
        limit = 1 if measure == "likeness" else 100
        if not 0 < margin.value < limit:
            raise MagicIDError(f"the margin {text} is out of range", f"give a value above 0 and below {limit}")
        margins[measure] = margin
    return margins
