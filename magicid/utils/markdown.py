"""Formats Markdown tables."""

from __future__ import annotations

from collections.abc import Iterable, Sequence


def table(heads: Sequence[str], rows: Iterable[Sequence[str]], left: int = 1) -> str:
    """Return a Markdown table that ends with a newline.

    Args:
        left: the number of leading left-aligned columns. The others hold numbers and are right-aligned.
    """
    lines = [heads, ["---"] * left + ["---:"] * (len(heads) - left), *rows]
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)
