"""Finds the programs that tests need but `make setup` cannot install.

As a script, it prints the Debian packages of the missing ones for `.ci/install-programs`.
"""

from __future__ import annotations

import shutil
from pathlib import Path

# The headless shell needs the least CPU time. Chrome comes next, because some builds of Chromium cannot play H.264.
BROWSERS = ("chromium-headless-shell", "google-chrome", "chromium", "chromium-browser", "chrome")
NO_BROWSER = f"no browser found: none of {', '.join(BROWSERS)} is on PATH"
NO_POSTGRES = "PostgreSQL is not installed: run `apt install postgresql`, or put conda-forge's `postgresql` on the PATH"
_DEBIAN = Path("/usr/lib/postgresql")  # Debian keeps the server programs off the PATH.


def find_browser() -> str | None:
    """Return the path of the first of `BROWSERS` that is on the PATH, if there is one."""
    return next(filter(None, map(shutil.which, BROWSERS)), None)


def find_postgres() -> Path | None:
    """Return the folder of the `postgres` on the PATH, or else that of Debian's newest version, if there is one."""
    packaged = max(_DEBIAN.glob("[0-9][0-9]/bin/postgres"), default=None)
    program = shutil.which("postgres") or packaged
    return Path(program).resolve().parent if program else None


if __name__ == "__main__":
    found = {"chromium-headless-shell": find_browser(), "postgresql": find_postgres()}
    found |= {name: shutil.which(name) for name in ("curl", "g++", "jq", "npm", "promtool")}
    print(*(package for package, path in found.items() if path is None))
