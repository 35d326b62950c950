"""Decides whether the current code accepts every call that a line of released_names.txt describes."""

from __future__ import annotations

import inspect
import pkgutil
import re
from collections.abc import Callable, Iterator, Mapping
from inspect import Parameter, Signature
from typing import Any


def problem_with(line: str) -> str | None:
    """Return the reason why a released name or one of its calls no longer works, or None if all of them work."""
    path, is_callable, parameters = line.removesuffix(")").partition("(")
    try:
        field_type = _field_type(path)  # A field can replace a property, and a callable field can replace a method.
        if field_type and (not is_callable or "Callable" in field_type):
            return None
        value = pkgutil.resolve_name(path)
        if not is_callable:
            return None
        problems = [_mismatch(parameters, signature, renamed) for signature, renamed in _signatures(value)]
    except (ImportError, AttributeError, TypeError) as error:
        return str(error)
    return problems[0] if all(problems) else None


def _field_type(path: str) -> str:
    """Return the annotation of the class's field that the path names, or an empty string if it names no field."""
    owner, _, name = path.rpartition(".")
    return str(inspect.get_annotations(pkgutil.resolve_name(owner)).get(name, "")) if ":" in owner else ""


def _signatures(value: Callable[..., Any]) -> Iterator[tuple[Signature, Mapping[str, str]]]:
    """Yield each signature that a callable accepts, with the old keywords that `renamed_argument` translates."""
    function = value.__init__ if inspect.isclass(value) else value
    yield inspect.signature(value), getattr(function, "_renamed_arguments", {})
    if path := getattr(function, "_old_signature", None):
        signature = inspect.signature(pkgutil.resolve_name(path))
        if inspect.isclass(value):
            signature = signature.replace(parameters=list(signature.parameters.values())[1:])
        yield signature, {}


def _mismatch(released: str, signature: Signature, renamed: Mapping[str, str]) -> str | None:
    """Compare released parameters with a signature, in which `*args` and `**kwargs` replace no named parameter."""
    released = re.sub(r"\w+", lambda name: renamed.get(name[0], name[0]), released)
    current = list(signature.parameters.values())
    unmatched = dict(signature.parameters)
    for position, old in enumerate(_parse(released)):
        if old.kind in (old.VAR_POSITIONAL, old.VAR_KEYWORD):
            candidates = [new for new in current if new.kind == old.kind]
        else:
            candidates = current if old.kind == old.KEYWORD_ONLY else current[position : position + 1]
            candidates = [new for new in candidates if new.kind in (old.kind, old.POSITIONAL_OR_KEYWORD)]
            if old.kind != old.POSITIONAL_ONLY:
                candidates = [new for new in candidates if new.name == old.name]
        if not candidates:
            return f"{old.name} is gone or has moved: the parameters are now ({' '.join(signature.parameters)})"
        if _is_required(unmatched.pop(candidates[0].name)) and not _is_required(old):
            return f"{old.name} is now required"
    added = [name for name, new in unmatched.items() if _is_required(new)]
    return f"it now requires {', '.join(added)}" if added else None


def _parse(parameters: str) -> Iterator[Parameter]:
    kind = Parameter.POSITIONAL_ONLY if "/" in parameters else Parameter.POSITIONAL_OR_KEYWORD
    for word in parameters.split():
        name = word.strip("*=")
        if word == "/":
            kind = Parameter.POSITIONAL_OR_KEYWORD
        elif word.startswith("**"):
            yield Parameter(name, Parameter.VAR_KEYWORD)
        elif word.startswith("*"):
            kind = Parameter.KEYWORD_ONLY
            if name:
                yield Parameter(name, Parameter.VAR_POSITIONAL)
        else:
            yield Parameter(name, kind, default=None if word.endswith("=") else Parameter.empty)


def _is_required(parameter: Parameter) -> bool:
    is_variadic = parameter.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
    return parameter.default is Parameter.empty and not is_variadic
