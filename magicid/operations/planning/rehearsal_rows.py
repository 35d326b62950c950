"""Stores the results of the `magicid rehearse` benchmark in a JSON Lines file."""

from __future__ import annotations

import dataclasses
import json
from dataclasses import dataclass
from pathlib import Path

from magicid.errors import StorageError


@dataclass(frozen=True)
class Row:
    """The measurements of one part of the `magicid rehearse` benchmark.

    Attributes:
        recipe: the recipe's name and content hash.
        ran: how the model and the clip were shrunk for a CPU, or "" if they ran at full size.
        seconds: the time at full size, extrapolated by FLOPs if a reduced size ran.
        measured_s: the measured time, before any extrapolation.
        tflops: the achieved speed, in 10^12 operations per second.
        peak_gib: peak GPU memory, or the whole process's memory on a CPU.
        attention: the scaled-dot-product attention kernels that torch used.
        problem: why there are no measurements, or "".
        warning: what the part could not try, or "".
        copied_gb: the 10^9 bytes that were copied from host memory to the device within `seconds`.
        offload_s: the seconds within `seconds` that a plan assumes for offloaded activations.
        is_compiled: whether the transformer's blocks were compiled.
        uncompiled_s: the time of the part `transformer` before it was compiled, or 0.
        own_clip_s: the time of an HPO step without pairs, or 0 if none was timed. `tflops` includes such steps.
    """

    part: str
    recipe: tuple[str, str]
    device: str
    ran: str = ""
    seconds: float = 0.0
    measured_s: float = 0.0
    tflops: float = 0.0
    peak_gib: float = 0.0
    attention: tuple[str, ...] = ()
    problem: str = ""
    warning: str = ""
    copied_gb: float = 0.0
    offload_s: float = 0.0
    is_compiled: bool = False
    uncompiled_s: float = 0.0
    own_clip_s: float = 0.0

    @property
    def uncompiled_tflops(self) -> float:
        """The speed during `uncompiled_s` if that was timed, and otherwise `tflops`."""
        return self.tflops * self.seconds / self.uncompiled_s if self.uncompiled_s else self.tflops


def prepare(file: Path) -> None:
    """Check that results can be appended to the file, so that a bad path fails before the benchmark starts.

    Raises StorageError if the file is not writable or contains anything other than benchmark results.
    """
    _append(file, "")
    read(file)


def keep(row: Row, file: Path) -> None:
    """Append a row to the file. Raises StorageError."""
    _append(file, json.dumps(dataclasses.asdict(row)) + "\n")


def _append(file: Path, text: str) -> None:
    try:
        with file.open("a") as stream:
            stream.write(text)
    except OSError as error:
        raise StorageError(f"cannot write {file}: {error.strerror}", "name another file with --out") from error


def read(file: Path) -> list[Row]:
    """Return the benchmark results in the file. Raises StorageError if it is unreadable or contains anything else."""
    try:
        rows = [json.loads(line) for line in file.read_text().splitlines()]
        return [Row(**{**row, "recipe": tuple(row["recipe"]), "attention": tuple(row["attention"])}) for row in rows]
    except (OSError, ValueError, TypeError, KeyError) as error:
        raise StorageError(f"{file} holds no rows of a rehearsal: {error}", "name another file") from error
