"""Reads a `pg_dump --format=custom` file, as earlier versions' backups have, into a SQLite copy of the database."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from datetime import date
from itertools import islice, takewhile
from pathlib import Path
from typing import Any

import sqlalchemy as sa

from magicid.errors import StorageError
from serve.backup.database_copy import BATCH, create_plain_tables, open_file

# The text format of PostgreSQL's COPY: a header, one row per line with tabs between the values, and an end marker.
_HEADER = re.compile(r"COPY \S+\.(?P<table>\w+) \((?P<columns>.+)\) FROM stdin;\n")
_END = "\\.\n"
_NULL = "\\N"
_ESCAPES = {"b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v"}
_PARSERS: dict[type, Callable[[str], Any]] = {
    sa.Boolean: lambda text: text == "t",
    sa.Integer: int,
    sa.Float: float,
    sa.Date: date.fromisoformat,
    sa.JSON: json.loads,
    sa.LargeBinary: lambda text: bytes.fromhex(text.removeprefix("\\x")),
    sa.String: str,
}


def convert(dump: Path, file: Path) -> None:
    """Write the rows of a dump to a new SQLite file. `pg_restore` unpacks the dump, and connects to no database.

    Raises:
        StorageError: `pg_restore` is not installed, or it cannot read the dump.
    """
    if not (program := shutil.which("pg_restore")):
        raise StorageError("reading a dump needs pg_restore", "install the PostgreSQL client tools")
    script = file.with_suffix(".sql")
    result = subprocess.run([program, "--data-only", f"--file={script}", dump], capture_output=True, text=True)
    if result.returncode:
        action = (
            "give a file of `pg_dump --format=custom`, and use a pg_restore that is at least as new as that pg_dump"
        )
        raise StorageError(f"the dump cannot be read: {result.stderr.strip()}", action)
    with script.open(encoding="utf-8", newline="\n") as lines, open_file(file) as copy, copy.session() as connection:
        for header in filter(None, map(_HEADER.fullmatch, lines)):
            names = header["columns"].replace('"', "").split(", ")
            _load_table(connection, header["table"], names, takewhile(_END.__ne__, lines))


def _load_table(connection: sa.Connection, name: str, columns: list[str], lines: Iterator[str]) -> None:
    table = create_plain_tables(connection, {name: columns}).get(name)
    while batch := list(islice(lines, BATCH)):
        if table is not None:  # Otherwise it is a table of another program.
            rows = [dict(zip(columns, line.removesuffix("\n").split("\t"))) for line in batch]
            values = [{column.name: _parse(column, row[column.name]) for column in table.c} for row in rows]
            connection.execute(sa.insert(table), values)


def _parse(column: sa.Column[Any], text: str) -> Any:
    if text == _NULL:
        return None
    parser = next(parser for kind, parser in _PARSERS.items() if isinstance(column.type, kind))
    return parser(re.sub(r"\\(.)", lambda escape: _ESCAPES.get(escape[1], escape[1]), text))
