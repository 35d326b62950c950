"""The committed snapshot of the public interface. `make interface` adds new lines to it, and never removes one."""

from __future__ import annotations

import sys
from pathlib import Path

FILE = Path(__file__).with_suffix(".txt")


def read(file: Path = FILE) -> set[str]:
    return set(file.read_text().splitlines())


def removals(current: set[str], file: Path = FILE) -> str | None:
    """Return a message that lists the recorded lines which are not in `current`, or None if there are none."""
    if not (missing := sorted(read(file) - current)):
        return None
    action = f"Restore them. Only if no released program can break, delete the lines from {file} by hand."
    return "\n".join(["These parts of the public interface are gone or have changed:", *missing, action])


def renew(current: set[str], file: Path = FILE) -> str | None:
    """Add the current lines to the snapshot, and return `removals`."""
    file.write_text("".join(f"{line}\n" for line in sorted(read(file) | current)))
    return removals(current, file)


if __name__ == "__main__":
    from tests.interface import entries

    sys.exit(renew(entries.current()))
