"""Records the public Python names of releases: `python -m tests.interface.released_names COMMIT...`.

The command reads each commit's source from git, and adds its names to released_names.txt. It never removes a name.

A line is `module:`, `module:name` or `module:name(parameters)`. As in Python, the parameters before `/` are
positional-only and those after `*` are keyword-only. `=` marks an optional parameter. Each line stands under the
heading of the last version that released it.
"""

from __future__ import annotations

import argparse
import ast
import io
import re
import subprocess
import tarfile
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

FILE = Path(__file__).with_suffix(".txt")
HEADING = "# Last released in "
FIRST_VERSION = (0, 1, 0)

Version = tuple[int, ...]
Function = ast.FunctionDef | ast.AsyncFunctionDef


def read(file: Path = FILE) -> dict[str, Version]:
    """Return each recorded line with the last version that released it."""
    versions = {}
    version: Version = FIRST_VERSION
    for line in file.read_text().splitlines():
        if line.startswith(HEADING):
            version = _parse_version(line.removeprefix(HEADING))
        else:
            versions[line] = version
    return versions


def add(lines: Iterable[str], version: Version, file: Path = FILE) -> None:
    """Record that `version` released these lines."""
    versions = read(file)
    for line in lines:
        versions[line] = max(version, versions.get(line, version))
    output = []
    for section in sorted(set(versions.values())):
        output.append(HEADING + ".".join(map(str, section)))
        output += sorted(line for line in versions if versions[line] == section)
    file.write_text("\n".join(output) + "\n")


def read_sources(commit: str) -> dict[str, str]:
    """Return the source of each of the library's modules at a commit."""
    archive = subprocess.check_output(["git", "archive", commit, "magicid/*.py"], cwd=FILE.parents[2])
    sources = {}
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        for member in files:
            if file := files.extractfile(member):
                module = member.name.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
                sources[module] = file.read().decode()
    return sources


def version_of(sources: Mapping[str, str]) -> Version:
    """Return the version that the library's source declares."""
    source = sources.get("magicid.version", sources["magicid"])
    (version,) = re.findall(r'^(?:VERSION|__version__) = "(.+)"', source, re.M)
    return _parse_version(version)


def _parse_version(text: str) -> Version:
    return tuple(map(int, text.split(".")))


def public_lines(sources: Mapping[str, str]) -> Iterator[str]:
    """Yield a line for each public module, and for each public constant, function, class and method that it defines."""
    trees = {module: ast.parse(source) for module, source in sources.items()}
    for module, tree in trees.items():
        if "._" in module:
            continue
        yield f"{module}:"
        for node in tree.body:
            for entry in [*_constants(node), *_definitions(node, module, trees)]:
                if not entry.startswith("_"):
                    yield f"{module}:{entry}"


def _constants(node: ast.stmt) -> Iterator[str]:
    """Yield the names that a statement assigns, except for type variables."""
    if not isinstance(node, ast.Assign | ast.AnnAssign) or node.value is None:
        return
    if _called_name(node.value) in ("TypeVar", "ParamSpec"):
        return
    for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
        names = target.elts if isinstance(target, ast.Tuple) else [target]
        yield from (name.id for name in names if isinstance(name, ast.Name))


def _definitions(node: ast.stmt, module: str, trees: Mapping[str, ast.Module]) -> Iterator[str]:
    """Yield the entry of a function, or the entries of a class and its public methods."""
    if isinstance(node, Function):
        decorators = {_called_name(decorator) for decorator in node.decorator_list}
        if decorators & {"property", "cached_property", "setter"}:
            yield node.name
        elif "overload" not in decorators:
            yield node.name + _signature(node, is_bound="classmethod" in decorators)
    elif isinstance(node, ast.ClassDef):
        yield node.name + _constructor(node, module, trees)
        for member in node.body:
            for entry in _definitions(member, module, trees):
                if entry.startswith("__call__(") or not entry.startswith("_"):
                    yield f"{node.name}.{entry}"


def _signature(function: Function, *, is_bound: bool) -> str:
    arguments = function.args
    words = [argument.arg for argument in [*arguments.posonlyargs, *arguments.args]]
    required = len(words) - len(arguments.defaults)
    words[required:] = [f"{word}=" for word in words[required:]]
    if arguments.posonlyargs:
        words.insert(len(arguments.posonlyargs), "/")
    if arguments.vararg:
        words.append(f"*{arguments.vararg.arg}")
    elif arguments.kwonlyargs:
        words.append("*")
    for argument, default in zip(arguments.kwonlyargs, arguments.kw_defaults):
        words.append(argument.arg + ("=" if default else ""))
    if arguments.kwarg:
        words.append(f"**{arguments.kwarg.arg}")
    return _format_parameters(words[1:] if is_bound else words)


def _format_parameters(words: list[str]) -> str:
    """Join the parameters, without the optional ones whose underscore marks them as internal."""
    public = [word for word in words if not (word.startswith("_") and word.endswith("="))]
    return f"({' '.join(public).removesuffix('*').strip()})"


def _constructor(node: ast.ClassDef, module: str, trees: Mapping[str, ast.Module]) -> str:
    """Return the signature of a class's own constructor, or an empty string if it inherits the constructor."""
    for member in node.body:
        if isinstance(member, Function) and member.name == "__init__":
            return _signature(member, is_bound=True)
    fields = _fields(node, module, trees).values()
    positional = [word for word, is_keyword_only in fields if not is_keyword_only]
    keywords = [word for word, is_keyword_only in fields if is_keyword_only]
    return _format_parameters([*positional, "*", *keywords]) if fields else ""


def _fields(node: ast.ClassDef, module: str, trees: Mapping[str, ast.Module]) -> dict[str, tuple[str, bool]]:
    """Return the parameter for each field of a dataclass or a named tuple, and whether it is keyword-only."""
    markers = [each for each in node.decorator_list + node.bases if _called_name(each) in ("dataclass", "NamedTuple")]
    if not markers:
        return {}
    fields = {}
    for base in reversed(node.bases):
        fields |= _inherited_fields(_called_name(base), module, trees)
    keyword_only = _keywords(markers[0]).get("kw_only")
    for member in node.body:
        if not isinstance(member, ast.AnnAssign) or "ClassVar" in ast.unparse(member.annotation):
            continue
        if _called_name(member.annotation) == "KW_ONLY":
            keyword_only = "True"
            continue
        options = {}
        if member.value:
            options = _keywords(member.value) if _called_name(member.value) == "field" else {"default": ""}
        if options.get("init") != "False":
            name = ast.unparse(member.target)
            word = f"{name}=" if options.keys() & {"default", "default_factory"} else name
            fields[name] = (word, options.get("kw_only", keyword_only) == "True")
    return fields


def _inherited_fields(base: str, module: str, trees: Mapping[str, ast.Module]) -> dict[str, tuple[str, bool]]:
    """Return the fields of a base class that `module` defines, or imports from the library."""
    for node in trees[module].body:
        if isinstance(node, ast.ClassDef) and node.name == base:
            return _fields(node, module, trees)
        if isinstance(node, ast.ImportFrom) and node.module in trees and base in [each.name for each in node.names]:
            return _inherited_fields(base, node.module, trees)
    return {}


def _called_name(node: ast.expr) -> str:
    """Return `name` for each of the expressions `name`, `module.name` and `module.name(...)`."""
    target = node.func if isinstance(node, ast.Call) else node
    return getattr(target, "attr", getattr(target, "id", ""))


def _keywords(node: ast.expr) -> dict[str, str]:
    return {keyword.arg: ast.unparse(keyword.value) for keyword in getattr(node, "keywords", ())}


def main() -> None:
    parser = argparse.ArgumentParser(description=f"Add the public Python names of releases to {FILE.name}.")
    parser.add_argument("commits", nargs="+", metavar="COMMIT")
    for commit in parser.parse_args().commits:
        sources = read_sources(commit)
        add(public_lines(sources), version_of(sources))


if __name__ == "__main__":
    main()
