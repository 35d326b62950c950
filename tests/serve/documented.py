"""Helpers that extract shell commands from the documentation, so that tests can run them."""

from __future__ import annotations

import re
import textwrap
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"


def code_blocks(markdown: str) -> list[str]:
    """Return the fenced bash blocks of a Markdown text, including those inside lists. There must be at least one."""
    blocks = re.findall(r"^ *```bash\n(.*?)^ *```$", markdown, re.M | re.S)
    assert blocks, "the text has no fenced bash block"
    return [textwrap.dedent(block) for block in blocks]


def section_blocks(page: str, heading: str) -> list[str]:
    """Return the fenced bash blocks under a second-level heading of a page in docs/."""
    return code_blocks((DOCS / page).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0])
