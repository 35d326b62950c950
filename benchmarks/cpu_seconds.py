"""Measures the CPU time of a command and all its descendants, grouped by process name.

    python benchmarks/cpu_seconds.py [--every 30] make demo

Ray's processes detach from their parent, and some exit without their CPU time being reported to it. This script
therefore adopts them as a subreaper and samples their CPU time twice per second. Unlike wall-clock time, the total
barely depends on other load. `--every` also prints the usage in each interval, with the largest consumers first.
"""

from __future__ import annotations

import argparse
import ctypes
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

POLL_INTERVAL_S = 0.5
TICKS_PER_S = os.sysconf("SC_CLK_TCK")
PR_SET_CHILD_SUBREAPER = 36  # From linux/prctl.h.


def descendants() -> dict[int, float]:
    """Return the CPU seconds used so far by each descendant of this process, keyed by PID."""
    parents = {}
    used = {}
    for folder in Path("/proc").iterdir():
        if folder.name.isdecimal():
            try:
                fields = (folder / "stat").read_text().rsplit(")", 1)[1].split()
            except OSError:  # The process has exited.
                continue
            pid = int(folder.name)
            parents[pid] = int(fields[1])
            used[pid] = (int(fields[11]) + int(fields[12])) / TICKS_PER_S
    all_descendants = set()
    generation = {os.getpid()}
    while generation:
        generation = {pid for pid, parent in parents.items() if parent in generation}
        all_descendants |= generation
    return {pid: used[pid] for pid in all_descendants}


def process_name(pid: int) -> str:
    """Return a short name for the process from its command line. A Ray worker's name shows its actor or task."""
    try:
        words = (Path("/proc") / str(pid) / "cmdline").read_bytes().decode(errors="replace").strip("\0 ").split("\0")
    except OSError:
        return "?"
    if words[0].startswith("ray::"):
        return words[0]
    shown = [os.path.basename(word) for word in words if not word.startswith("-")][:2]
    return " ".join(shown)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--every", type=float, default=0, help="seconds between reports; 0 prints only the total")
    parser.add_argument("command", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    if sys.platform != "linux":
        parser.error("only Linux lets this script adopt and measure Ray's processes")
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    started = last_report = time.monotonic()
    command = subprocess.Popen(options.command)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C stops only the command, so the total is still printed.
    last_used: dict[int, float] = {}
    names: dict[int, str] = {}
    total: Counter[str] = Counter()
    interval: Counter[str] = Counter()
    running = True
    while running:
        running = command.poll() is None
        for pid, used in descendants().items():
            increase = used - last_used.get(pid, 0.0)
            if increase > 0:
                names[pid] = (
                    process_name(pid) if (current_name := process_name(pid)) != "?" else names.get(pid, current_name)
                )
                total[names[pid]] += increase
                interval[names[pid]] += increase
                last_used[pid] = used
        if options.every and (time.monotonic() - last_report > options.every or not running):
            last_report = time.monotonic()
            top_consumers = ", ".join(
                f"{label} {seconds:.0f}" for label, seconds in interval.most_common(8) if seconds >= 1
            )
            print(
                f"[{last_report - started:5.0f} s] {interval.total():5.0f} CPU s: {top_consumers}",
                file=sys.stderr,
                flush=True,
            )
            interval.clear()
        time.sleep(POLL_INTERVAL_S if running else 0)
    for label, seconds in total.most_common():
        if seconds >= 1:
            print(f"{seconds:8.1f}  {label}", file=sys.stderr)
    print(f"{total.total():8.1f}  CPU seconds in {time.monotonic() - started:.0f} s", file=sys.stderr)
    sys.exit(command.returncode)


if __name__ == "__main__":
    main()
