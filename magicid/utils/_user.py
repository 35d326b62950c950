"""Names the operating system's user in the records of decisions."""

from __future__ import annotations

import getpass


def current_user_name() -> str:
    """Return the name of this process's user, or "operator" in a container whose user has none."""
    try:
        return getpass.getuser()
    except KeyError, OSError:
        return "operator"
