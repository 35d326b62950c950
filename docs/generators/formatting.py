"""Formats the pages, tables and descriptions of the generated reference as Markdown."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Sequence
from typing import Any

from magicid.utils import markdown

NOTICE = "<!-- Generated from the code by `make docs`. Do not edit. -->"


def table(heads: Sequence[str], rows: Iterable[Sequence[object]], left: int | None = None) -> str:
    cells = ([" ".join(str(cell).split()).replace("|", "\\|") for cell in row] for row in rows)
    return markdown.table(heads, cells, len(heads) if left is None else left)


def definitions(rows: Iterable[Sequence[str]]) -> str:
    """Return a list item for each row of a name, optional details such as its type, and a meaning.

    Raises:
        ValueError: A row has no meaning.
    """
    items = []
    for name, *details, meaning in rows:
        if not meaning:
            raise ValueError(f"{name} has no description; add one in the code")
        term = f"{name} ({'; '.join(details)})" if details else name
        items.append(f"- {term}: {' '.join(meaning.split())}")
    return "\n".join(items)


def prose(text: str | None) -> str:
    """Return a description as Markdown, with angle brackets outside code spans escaped."""
    parts = inspect.cleandoc(text or "").replace("\b\n", "").split("`")
    return "`".join(part if number % 2 else part.replace("<", "\\<") for number, part in enumerate(parts))


def page(title: str, *blocks: str) -> str:
    return "\n\n".join(block.strip() for block in (f"# {title}", NOTICE, *blocks) if block) + "\n"


def code_list(values: Any) -> str:
    """Return the values as code spans, separated by commas."""
    return ", ".join(f"`{value}`" if value != "" else '`""`' for value in values)
