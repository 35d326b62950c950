"""Fingerprints of source files, so that CI repeats a long test only if its result can have changed.

Docstrings, comments and formatting are not part of a fingerprint, and it is the same on every supported Python version.
"""

from __future__ import annotations

import ast
import hashlib
import json
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path

ROOT = Path(__file__).parent.parent
TWO_WORKERS = ("-n", "2", "--dist", "loadgroup")
INFRASTRUCTURE = (
    "magicid/errors.py", "magicid/extras.py", "magicid/markdown.py", "magicid/moved.py", "magicid/storage",
    "magicid/runs/", "magicid/models/download/", "magicid/models/inspection/", "magicid/recipe/cluster.py",
    "magicid/version.py",
)  # fmt: skip
"""Path prefixes of modules that the studies and the memory counts import but that compute none of their numbers."""


@dataclass(frozen=True)
class LongTests:
    """Tests that need not run again while their sources have the fingerprint with which they last passed.

    Attributes:
        target: the make target that runs them.
        command: Python's arguments that run all of them. pytest's options can be appended.
        sources: returns the files that decide their results.
        record: the file that holds the fingerprint.
    """

    target: str
    command: Sequence[str]
    sources: Callable[[], list[Path]]
    record: Path

    @property
    def advice(self) -> str:
        """The message for an outdated fingerprint."""
        return f"The sources of `make {self.target}` have changed. Run it, and commit tests/{self.record.name}."

    def passed(self) -> bool:
        """Return whether the tests passed with the current sources."""
        return self.record.read_text().strip() == digest(self.sources())

    def main(self, options: Sequence[str]) -> int | str:
        """Run the tests, record the fingerprint if they pass, and return the value for `sys.exit`.

        `--if-changed` skips the run if the fingerprint is current. Other options go to pytest. They might leave tests
        out, so such a run records nothing. A run without them follows CI's rules: an unexpected skip is a failure, and
        failed timing tests get a second attempt. `--is-current` only checks the fingerprint.
        """
        if "--is-current" in options:
            return 0 if self.passed() else self.advice
        if "--if-changed" in options:
            if self.passed():
                print(f"Skipping `make {self.target}`, which passed with the current sources.")
                return 0
            options = [option for option in options if option != "--if-changed"]
        command = [sys.executable, *self.command, *options]
        if options or os.environ.get("PYTEST_ADDOPTS"):
            return subprocess.call(command, cwd=ROOT)
        tested = digest(self.sources())
        if exit_code := subprocess.call([*command, "-p", "tests.strict_skips", "--retry-timing"], cwd=ROOT):
            return exit_code
        if digest(self.sources()) != tested:
            return self.advice
        self.record.write_text(f"{tested}\n")
        return 0


def marked_files(marker: str) -> list[Path]:
    """Return the test files that use this pytest marker."""
    return [path for path in (ROOT / "tests").rglob("test_*.py") if f"pytest.mark.{marker}" in path.read_text()]


def with_imports(names: Iterable[str | Path], ignored: tuple[str, ...] = INFRASTRUCTURE) -> list[Path]:
    """Return these files, the files in these folders, and the modules that they import.

    Files whose paths start with one of the `ignored` prefixes are left out, and their imports are not followed.
    """
    roots = [ROOT / name for name in names]
    pending = [path for root in roots for path in (root.rglob("*") if root.is_dir() else [root]) if not path.is_dir()]
    found = set()
    while pending:
        path = pending.pop()
        if path in found or path.suffix in (".md", ".pyc") or _name(path).startswith(ignored):
            continue
        found.add(path)
        if path.suffix == ".py":
            pending += _imported_files(path)
    return sorted(found)


def significant_content(name: str, content: bytes) -> bytes:
    """Return the part of a file that can change a result. The suffix of `name` selects the file's format."""
    if name.endswith(".py"):
        return json.dumps(_syntax(ast.parse(content))).encode()
    if name.endswith(".toml"):
        return json.dumps(tomllib.loads(content.decode()), sort_keys=True).encode()
    if name.endswith(".lock"):
        return b"\n".join(re.findall(rb"^[\w.\[\],-]+==\S+", content, re.MULTILINE))
    return content


def digest(sources: Iterable[Path]) -> str:
    """Return one SHA-256 hash of the names and significant contents of the files."""
    hashes = {
        _name(path): hashlib.sha256(significant_content(path.name, path.read_bytes())).hexdigest() for path in sources
    }
    return hashlib.sha256(json.dumps(hashes, sort_keys=True).encode()).hexdigest()


def _name(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def _imported_files(path: Path) -> Iterator[Path]:
    """Yield the project's files that a module imports, also inside functions, and the packages that contain them."""
    # A module outside a package can import its neighbours by their bare names.
    search_path = [ROOT] if path.with_name("__init__.py").exists() else [ROOT, path.parent]
    for node in ast.walk(ast.parse(path.read_bytes())):
        if not isinstance(node, ast.Import | ast.ImportFrom):
            continue
        parent = []
        if isinstance(node, ast.ImportFrom):
            package = path.relative_to(ROOT).parts[: -node.level] if node.level else ()
            parent = [*package, *(node.module.split(".") if node.module else ())]
        for alias, folder in product(node.names, search_path):
            location = folder
            for part in [*parent, *alias.name.split(".")]:
                location /= part
                yield from (file for file in (location / "__init__.py", Path(f"{location}.py")) if file.is_file())


def _syntax(node: object) -> object:
    """Convert a syntax tree to plain lists, without documentation.

    `ast.dump` and `ast.unparse` differ between Python versions. This form does not, because it leaves out the empty
    fields that new versions add and the empty strings that some versions put into f-strings.
    """
    if isinstance(node, list):
        return [_syntax(child) for child in node]
    if isinstance(node, ast.Constant):
        return ["Constant", ascii(node.value)]
    if not isinstance(node, ast.AST):
        return node
    fields = {}
    for field, value in ast.iter_fields(node):
        if isinstance(value, list):
            value = [child for child in value if not _is_insignificant(child, node)]
        if value is not None and value != []:
            fields[field] = _syntax(value)
    return [type(node).__name__, sorted(fields.items())]


def _is_insignificant(node: object, parent: ast.AST) -> bool:
    match parent, node:
        case _, ast.Expr(value=ast.Constant(value=str())):  # The docstring of a module, class, function or attribute.
            return True
        case ast.Call(func=ast.Name(id="Field")), ast.keyword(arg="description"):  # The documentation of a setting.
            return True
        case ast.JoinedStr(), ast.Constant(value=""):
            return True
    return False
