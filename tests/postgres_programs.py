"""Finds PostgreSQL's server programs. As a script, it prints their folder or fails."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

MISSING = "PostgreSQL is not installed: run `apt install postgresql`, or put conda-forge's `postgresql` on the PATH"
_DEBIAN = Path("/usr/lib/postgresql")  # Debian keeps the server programs off the PATH.


def find() -> Path | None:
    """Return the folder of the `postgres` on the PATH, or else that of Debian's newest version, if there is one."""
    packaged = max(_DEBIAN.glob("[0-9][0-9]/bin/postgres"), default=None)
    program = shutil.which("postgres") or packaged
    return Path(program).resolve().parent if program else None


if __name__ == "__main__":
    print(find() or sys.exit(MISSING))
