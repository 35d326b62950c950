"""Keeps users' text from becoming a formula when a spreadsheet opens a CSV file."""

_FORMULA_PREFIXES = ("=", "+", "-", "@")


def as_text(cell: str) -> str:
    """Return the cell, with an apostrophe before it if a spreadsheet would evaluate it."""
    return f"'{cell}" if cell.startswith(("\t", "\r")) or cell.lstrip().startswith(_FORMULA_PREFIXES) else cell
