"""Each statement of the source and the tests does one thing. No formatter or linter checks these two rules."""

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
FOLDERS = ("magicid", "ray_jobs", "serve", "docs", "benchmarks", "examples", "tests")


def joins_assignments(node):
    """Return whether a statement is `a, b = x, y`. A swap, or a group of related constants, does not count."""
    match node:
        case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
            names = {ast.unparse(target) for target in targets}
            is_swap = any(ast.unparse(value) in names for value in values)
            is_unpacking = any(isinstance(part, ast.Starred) for part in [*targets, *values])
            return not (is_swap or is_unpacking or all(name.isupper() for name in names))
    return False


def statements(node):
    """Yield all nested statements. `ast.walk` would also visit the expressions, which are far more numerous."""
    for block in ("body", "orelse", "finalbody", "handlers", "cases"):
        for child in getattr(node, block, ()):
            yield child
            yield from statements(child)


def find_crowded_lines(source):
    """Return the numbers of the lines that join assignments, or that exempt anything but a table from formatting."""
    module = ast.parse(source)
    table_ends = {node.end_lineno for node in module.body if isinstance(node, ast.Assign | ast.AnnAssign)}
    unformatted = {number for number, line in enumerate(source.split("\n"), start=1) if "# fmt:" in line}
    joined = {node.lineno for node in statements(module) if joins_assignments(node)}
    return sorted(joined | (unformatted - table_ends))


def test_the_source_has_no_crowded_lines():
    files = [file for folder in FOLDERS for file in (ROOT / folder).rglob("*.py")]
    files.remove(Path(__file__))  # It quotes the lines that it forbids.
    crowded = [f"{file.relative_to(ROOT)}:{line}" for file in files for line in find_crowded_lines(file.read_text())]
    assert crowded == []


@pytest.mark.parametrize(
    ("source", "is_crowded"),
    [
        ("count, lock = 0, Lock()", True),
        ("try: pass\nexcept OSError: count, lock = 0, Lock()", True),
        ("train(model, data)  # fmt: skip", True),
        ("left, right = right, left", False),
        ("height, width = image.shape", False),
        ("LEVELS = {1: 64, 2: 2000}  # fmt: skip", False),
    ],
)
def test_crowded_lines_are_found(source, is_crowded):
    assert bool(find_crowded_lines(source)) == is_crowded
