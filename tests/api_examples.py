"""The examples of docs/python-api.md."""

import re
from pathlib import Path

PAGE = (Path(__file__).parent.parent / "docs" / "python-api.md").read_text()


def example(function: str) -> str:
    """Return the Python block that calls `api.<function>`."""
    (code,) = (
        block for block in re.findall(r"^```python\n(.*?)^```", PAGE, re.M | re.S) if f"api.{function}(" in block
    )
    return code
