"""Copies a commit to a temporary folder, and runs `tests.mutation.sample` there with a temporary home."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path


def main():
    commit = subprocess.check_output(["git", "rev-parse", "--short=8", "HEAD"], text=True).strip()
    folder = Path(tempfile.gettempdir(), f"mutants-{commit}")
    folder.mkdir(mode=0o700, exist_ok=True)
    checkout, home, temporary = (folder / name for name in ("checkout", "home", "tmp"))
    for each in (checkout, home, temporary):
        each.mkdir(exist_ok=True)
    # Extracting again also removes the mutant of an interrupted run.
    subprocess.run(["tar", "-xC", checkout], input=subprocess.check_output(["git", "archive", commit]), check=True)
    print(f"Testing commit {commit} in {folder}, which also keeps the results.", flush=True)
    os.chdir(checkout)
    os.environ.update(HOME=str(home), TMPDIR=str(temporary), PYTHONPATH=str(checkout), OMP_NUM_THREADS="1")
    os.execv(sys.executable, [sys.executable, "-m", "tests.mutation.sample", *sys.argv[1:]])


if __name__ == "__main__":
    main()
