"""Train all face world networks from scratch: ``python -m magicid.world.build``.

The build consists of parts, each of which trains one network. A part writes the network to a folder under ``weights``
and saves the evaluation metrics next to its checkpoints. A part is skipped if both its metrics and its weights exist.
An interrupted part resumes from its checkpoint.
"""

from __future__ import annotations

import argparse
import hashlib
import importlib
import json
import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

WEIGHTS = Path(__file__).parent / "weights"
CHECKSUMS = "SHA256SUMS"
Train = Callable[[Path, Path, str, int], dict[str, Any]]
"""The signature of a training function: `train(out, work, device, steps)`.

`out` is the output folder. `work` is the checkpoint folder, from which an interrupted training resumes. `device` is
`auto`, `cpu` or `cuda`, and `steps` is the number of optimizer steps. The function returns the metrics computed by its
module's `measure` function.
"""


@dataclass(frozen=True)
class Part:
    """One part of the build, which trains one network.

    Attributes:
        name: The name that selects this part in the `--only` option.
        module: The module that contains the training function.
        folder: The output folder, relative to the weights folder.
        file: A file in `folder` whose existence shows that the part has written its weights.
        function: The name of the training function.
    """

    name: str
    module: str
    folder: str
    file: str
    function: str = "train"

    def load(self) -> tuple[Train, int]:
        """Import the training function and return it with its default number of steps."""
        module = importlib.import_module(self.module)
        train: Train = getattr(module, self.function)
        steps = getattr(module, "STEPS", None) or module.RECIPES[self.folder].steps
        return train, int(steps)


# The order matters: the face recognisers need the detector, and the video model is evaluated with the classifier.
# The demo's video model starts from the video model, and is the teacher of its fast LoRA.
PARTS = (
    Part("detector", "magicid.world.training.detector", "identity", "detector.onnx"),
    Part("identity", "magicid.world.training.identity", "identity", "recognizer.onnx"),
    Part("identity_metric", "magicid.world.training.identity", "identity_metric", "recognizer.onnx", "train_metric"),
    Part("classifier", "magicid.world.training.classifier", "classifier", "model.safetensors"),
    Part("pose", "magicid.world.training.pose", "pose", "model.safetensors"),
    Part("traits", "magicid.world.training.traits", "traits", "model.safetensors"),
    Part("motion", "magicid.world.training.motion", "motion", "model.safetensors"),
    Part("prompt", "magicid.world.training.prompt", "prompt", "model.safetensors"),
    Part("video", "magicid.world.training.video", "video", "model_index.json"),
    Part("demo_video", "magicid.world.training.demo_video", "demo_video", "model_index.json"),
    Part("demo_fast_lora", "magicid.world.training._demo_fast_lora", "demo_fast_lora", "four_steps.safetensors"),
)


def checksums(weights: Path = WEIGHTS) -> str:
    """Return the SHA-256 hash and path of every file under ``weights``, in ``sha256sum`` format."""
    files = [file.relative_to(weights) for file in weights.rglob("*") if file.is_file() and file.name != CHECKSUMS]
    return "".join(
        f"{hashlib.sha256((weights / file).read_bytes()).hexdigest()}  {file.as_posix()}\n"
        for file in sorted(files, key=Path.as_posix)
        if not any(part.startswith(".") for part in file.parts)
    )


def write_checksums(weights: Path = WEIGHTS) -> Path:
    """Write the checksums of ``weights`` atomically to its ``SHA256SUMS`` file and return that file's path."""
    temporary = weights / f".{CHECKSUMS}.{os.getpid()}"
    temporary.write_text(checksums(weights))
    temporary.replace(weights / CHECKSUMS)
    return weights / CHECKSUMS


def build(
    work: Path,
    *,
    weights: Path = WEIGHTS,
    parts: Sequence[Part] = PARTS,
    only: Sequence[str] = (),
    device: str = "auto",
    steps_scale: float = 1.0,
) -> dict[str, dict[str, Any]]:
    """Train the networks that are not finished yet, then write the checksums.

    Args:
        work: The folder for checkpoints and metrics, outside the package.
        weights: The output folder.
        parts: The parts to build, in order.
        only: The names of the parts to train. An empty sequence selects all parts.
        device: `auto`, `cpu` or `cuda`.
        steps_scale: A multiplier for every part's number of steps. Values below 1 trade quality for time.

    Returns:
        The metrics of every finished part, keyed by part name.

    Raises:
        ValueError: ``only`` names an unknown part.
    """
    unknown = set(only) - {part.name for part in parts}
    if unknown:
        raise ValueError(f"unknown part: {', '.join(sorted(unknown))}; choose from {', '.join(p.name for p in parts)}")
    metrics_by_part: dict[str, dict[str, Any]] = {}
    for part in parts:
        metrics_file = work / part.name / "figures.json"
        finished = metrics_file.is_file() and (weights / part.folder / part.file).is_file()
        if not finished and (not only or part.name in only):
            train, default_steps = part.load()
            started = time.monotonic()
            metrics = train(weights / part.folder, work / part.name, device, max(1, round(default_steps * steps_scale)))
            metrics["minutes"] = round((time.monotonic() - started) / 60, 1)
            metrics_file.parent.mkdir(parents=True, exist_ok=True)
            temporary = metrics_file.with_suffix(".tmp")
            temporary.write_text(json.dumps(metrics, indent=1))
            temporary.replace(metrics_file)
        if metrics_file.is_file():
            metrics_by_part[part.name] = json.loads(metrics_file.read_text())
    write_checksums(weights)
    return metrics_by_part


def quality_table(figures: Mapping[str, Mapping[str, Any]]) -> Table:
    """Build a terminal table with one row per metric. `figures` maps each network's name to its metrics."""
    table = Table("part", "metric", "value", title="Face world networks")
    for part, values in figures.items():
        for name, value in values.items():
            table.add_row(part, name, f"{value:.4g}" if isinstance(value, float) else str(value))
        table.add_section()
    return table


def main(arguments: Sequence[str] | None = None) -> None:
    """Parse the command line, run the build and print the metrics."""
    parser = argparse.ArgumentParser(prog="python -m magicid.world.build", description=__doc__)
    parser.add_argument(
        "--work", type=Path, default=Path("~/.cache/magicid/build"), help="folder for checkpoints and metrics"
    )
    parser.add_argument("--weights", type=Path, default=WEIGHTS, help="output folder for the trained networks")
    parser.add_argument("--only", action="append", default=[], help="train only this part (repeatable)")
    parser.add_argument("--device", default="auto", help="auto, cpu or cuda")
    parser.add_argument("--steps-scale", type=float, default=1.0, help="multiplier for the number of training steps")
    parser.add_argument("--checksums", action="store_true", help="only rewrite SHA256SUMS, without training")
    options = parser.parse_args(arguments)
    if options.checksums:
        Console().print(f"wrote {write_checksums(options.weights)}")
        return
    metrics = build(
        options.work.expanduser(),
        weights=options.weights,
        only=options.only,
        device=options.device,
        steps_scale=options.steps_scale,
    )
    Console().print(quality_table(metrics))


if __name__ == "__main__":
    main()
