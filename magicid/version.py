"""The version of magicid, and the commit that this copy comes from. The build runs this file without the package."""

from __future__ import annotations

import os
import subprocess
from functools import cache
from pathlib import Path

VERSION = "0.12.0"
COMMIT_FILE = "magicid/commit.txt"  # exists only in wheels and source distributions
COMMIT_VARIABLE = "MAGICID_COMMIT"
_ROOT = Path(__file__).resolve().parent.parent


@cache
def commit() -> str:
    """Return the commit of this copy, or "" if it is unknown.

    A build reports the commit that it recorded, a checkout asks git, and other copies read `MAGICID_COMMIT`.
    """
    if (_ROOT / COMMIT_FILE).is_file():
        return (_ROOT / COMMIT_FILE).read_text().strip()
    return checkout_commit(_ROOT) or os.environ.get(COMMIT_VARIABLE, "")


def checkout_commit(folder: Path) -> str:
    """Return a checkout's abbreviated commit, with `-dirty` if tracked files have changed, or "" for another folder."""
    if not (folder / ".git").exists():  # git would report an enclosing repository, which is another project's
        return ""

    def git(*arguments: str) -> str:
        command = ["git", "--no-optional-locks", "-C", str(folder), *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=True, timeout=30).stdout.strip()

    try:
        changes = git("status", "--porcelain", "--untracked-files=no")
        return git("rev-parse", "--short=12", "HEAD") + ("-dirty" if changes else "")
    except OSError, subprocess.SubprocessError:
        return ""


def describe(version: str, commit_id: str) -> str:
    """Format a version with its commit, if that is known, as in `1.2.3 (commit 0123456789ab)`."""
    return f"{version} (commit {commit_id})" if commit_id else version
