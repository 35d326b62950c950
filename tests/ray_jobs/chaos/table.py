"""Runs the trials that a Markdown table does not have yet, and appends their outcomes to it."""

from __future__ import annotations

import fcntl
import re
import tempfile
from pathlib import Path

from tests.ray_jobs.chaos.faults import FAULTS
from tests.ray_jobs.chaos.scenarios import TRIALS, run_trial, undisturbed
from tests.ray_jobs.chaos.trial import Outcome

HEAD = """\
| kind | seed | files made | what | submissions | adapters | clips in flight | finished clips made again | s | held |
|---|---|---|---|---|---|---|---|---|---|
"""


def as_row(outcome: Outcome) -> str:
    """Format an outcome as a row of the Markdown table."""
    held = "yes" if not outcome.problems else "**no**: " + "; ".join(outcome.problems).replace("|", "/")[:300]
    cells = [
        outcome.kind,
        outcome.seed,
        f"{outcome.share:.0%}",
        outcome.what,
        outcome.submissions,
        outcome.adapters,
        outcome.in_flight,
        outcome.again,
        f"{outcome.seconds:.0f}",
        held,
    ]
    return "| " + " | ".join(str(cell) for cell in cells) + " |\n"


def known(text: str) -> set[tuple[str, int]]:
    """Return the (kind, seed) of each trial that a table already contains."""
    return {(kind, int(seed)) for kind, seed in re.findall(r"^\| ([a-z ]+?) \| (\d+) \|", text, re.M)}


def main(table: Path, kinds: list[str]) -> None:
    """Run the trials that the table lacks, optionally only those of `kinds`, and append a row for each."""
    if not table.exists():
        table.parent.mkdir(parents=True, exist_ok=True)
        table.write_text(f"# Chaos\n\n{HEAD}")
    todo = [trial for trial in TRIALS if trial not in known(table.read_text()) and trial[0] in (kinds or FAULTS)]
    with tempfile.TemporaryDirectory(prefix="magicid-chaos-") as folder:
        reference = undisturbed(Path(folder, "undisturbed"))
        print(f"undisturbed: {reference.files} files, {reference.seconds:.0f} s", flush=True)
        for kind, seed in todo:
            try:
                outcome = run_trial(kind, seed, reference, Path(folder, f"{kind}-{seed}".replace(" ", "-")))
            except Exception as error:  # the trial could not be set up; it gets no row, so it is repeated next time
                print(f"{kind} {seed}: no trial: {type(error).__name__}: {error}", flush=True)
                continue
            print(as_row(outcome), end="", flush=True)
            with table.open("a") as file:
                fcntl.flock(file, fcntl.LOCK_EX)
                file.write(as_row(outcome))
