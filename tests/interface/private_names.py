"""The part of `make lint` that rejects a module's use of another module's private top-level name.

Ruff's rule for such imports ignores those within one package. Tests are exempt, because they may test a private step.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Collection, Iterator

from tests.source_modules import MODULES, ROOT

FOLDERS = ("magicid", "ray_jobs", "serve", "benchmarks", "cluster", "docs", "examples")
ADVICE = "Remove the name's underscore. If it is not part of the public interface, move it into an underscored module."
_PRIVATE = re.compile(r"_[^_]")


def foreign_private_names(source: str, package: str, modules: Collection[str]) -> Iterator[tuple[int, str]]:
    """Yield the line and the full name of each private name of `modules` that a source file in `package` uses."""
    nodes = list(ast.walk(ast.parse(source)))
    imported = {}
    used = []
    for node in nodes:
        if isinstance(node, ast.Import):
            for alias in node.names:
                top = alias.name.partition(".")[0]
                imported[alias.asname or top] = alias.name if alias.asname else top
        elif isinstance(node, ast.ImportFrom):
            parent = package.rsplit(".", node.level - 1)[0] if node.level else None
            module = ".".join(filter(None, [parent, node.module]))
            for alias in node.names:
                imported[alias.asname or alias.name] = f"{module}.{alias.name}"
                used.append((alias.lineno, f"{module}.{alias.name}"))
    for node in nodes:
        if isinstance(node, ast.Attribute) and _PRIVATE.match(node.attr):
            first, _, rest = ast.unparse(node).partition(".")
            if first in imported:
                used.append((node.lineno, f"{imported[first]}.{rest}"))
    for line, path in used:
        module, _, name = path.rpartition(".")
        if module in modules and path not in modules and _PRIVATE.match(name):
            yield line, path


def problems() -> Iterator[str]:
    """Yield a line for each use in the project."""
    for folder in FOLDERS:
        for file in sorted((ROOT / folder).rglob("*.py")):
            path = file.relative_to(ROOT)
            for line, name in foreign_private_names(file.read_text(), ".".join(path.parent.parts), MODULES):
                yield f"{path}:{line}: {name} is private to its module"


if __name__ == "__main__":
    if found := list(problems()):
        sys.exit("\n".join([*found, ADVICE]))
