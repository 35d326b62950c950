"""Reads a text file with one prompt per line."""

from __future__ import annotations

import re
import unicodedata

from magicid.people.lists.columns import Columns
from magicid.people.lists.tables import is_table
from magicid.people.lists.text import open_text

_LIST_MARKER = re.compile(r"^([-*•]|\d+[.)]) ")


def prompt_lines(content: bytes, columns: Columns) -> list[tuple[int, str]] | None:
    """Return each prompt with its line number, or None if the file is a table. Raises ManifestError."""
    name = columns.shown
    if not name.lower().endswith(".txt") and is_table(name):
        return None
    with open_text(content, name) as file:
        lines = [(number, line.strip()) for number, line in enumerate(file, start=1) if normalized(line)]
    if lines and columns.is_header(lines[0][1].split("\t")):  # Excel also saves tables as `.txt`.
        return None
    return [(number, normalized(line)) for number, line in lines if line[0] != "#"]


def normalized(text: str) -> str:
    """Remove what editors add to a prompt."""
    text = " ".join(re.sub("[\ufeff\u200b\x1a]", "", unicodedata.normalize("NFC", text)).split())
    text = _LIST_MARKER.sub("", text)
    if quoted := re.fullmatch(r'"((?:[^"]|"")*)"', text):
        text = quoted[1].replace('""', '"')
    return text
