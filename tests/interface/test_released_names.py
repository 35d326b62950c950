"""The Python names of version 0.1.0 still exist and accept the same arguments, whether or not they are documented.

released_names.txt never grows. It has the modules that the manual or the commands of that version used. In a signature,
`=` marks an optional parameter, and the parameters after `*` are keyword-only.
"""

import inspect
import pkgutil
from pathlib import Path

import pytest


def problem_with(line):
    path, is_callable, parameters = line.removesuffix(")").partition("(")
    try:
        value = pkgutil.resolve_name(path)
        if not is_callable:
            return None
        signature = inspect.signature(value)
        by_position, _, by_keyword = (part.split() for part in parameters.replace("=", "").partition("*"))
        if list(signature.parameters)[: len(by_position)] != by_position:
            return f"its parameters are now {list(signature.parameters)}"
        signature.bind(*by_position, **dict.fromkeys(by_keyword))
        signature.bind(**dict.fromkeys(filter(str.isidentifier, parameters.split())))  # only the required ones
    except (ImportError, AttributeError, TypeError) as error:
        return str(error)
    return None


def test_every_released_name_accepts_its_released_arguments():
    lines = Path(__file__).with_name("released_names.txt").read_text().splitlines()
    assert {line: problem for line in lines if (problem := problem_with(line))} == {}


@pytest.mark.parametrize("released", ["gone", "indent(prefix text)", "indent(text prefix=)", "dedent(text * tabs=)"])
def test_an_incompatible_change_is_found(released):
    assert problem_with("textwrap:indent(text prefix)") is None
    assert problem_with(f"textwrap:{released}")
