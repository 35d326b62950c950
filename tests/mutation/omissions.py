"""Finds the mutants that omit a keyword argument or a call, which are the typical mistakes between two parts."""

import ast
import re
from itertools import accumulate
from typing import NamedTuple

DROP_KEYWORD = "drop-keyword"
DROP_CALL = "drop-call"
OPERATORS = (DROP_KEYWORD, DROP_CALL)
_COMMA = re.compile(rb"(\s*,)?")


class Omission(NamedTuple):
    """An edit that replaces the bytes from `start` to `end` of a module. `position` is its line and column."""

    position: tuple[int, int]
    start: int
    end: int
    replacement: bytes

    def applied_to(self, source):
        data = source.encode()
        return (data[: self.start] + self.replacement + data[self.end :]).decode()


def omissions(source, operator):
    """List the edits of one of the `OPERATORS`, in the order of the source."""
    data = source.encode()  # The columns of `ast` count bytes.
    line_starts = [0, *accumulate(map(len, data.splitlines(keepends=True)))]
    found = []
    for node in _nodes_outside_f_strings(ast.parse(source)):
        is_keyword = operator == DROP_KEYWORD and isinstance(node, ast.keyword)
        if is_keyword or (operator == DROP_CALL and _is_only_a_call(node)):
            start = line_starts[node.lineno - 1] + node.col_offset
            end = line_starts[node.end_lineno - 1] + node.end_col_offset
            edit = (_COMMA.match(data, end).end(), b"") if is_keyword else (end, b"pass")
            found.append(Omission((node.lineno, node.col_offset), start, *edit))
    return sorted(found)


def _is_only_a_call(node):
    """Return whether a node is a statement that calls something, and does not use the result."""
    match node:
        case ast.Expr(ast.Call() | ast.Await(ast.Call())):
            return True
    return False


def _nodes_outside_f_strings(node):
    """Yield all nodes except those inside f-strings, which mostly format messages."""
    yield node
    if not isinstance(node, ast.JoinedStr):
        for child in ast.iter_child_nodes(node):
            yield from _nodes_outside_f_strings(child)
