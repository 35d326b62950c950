"""Tests that the build trains its parts in order, skips finished parts, resumes, and writes correct checksums.

The build creates the small networks that ship with the face world, a set of cartoon faces on which the whole method
runs on a CPU. A `Part` trains one network with the `train` and `STEPS` of a module. `TOY_PARTS` use those of this file.
"""

from __future__ import annotations

import hashlib
import inspect
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from magicid.world import build as world_build
from magicid.world.build import PARTS, Part, build, checksums, quality_table, write_checksums
from magicid.world.training.loop import train_loop

STEPS = 10
executed_steps: list[tuple[str, int]] = []
stop_at: list[int] = []


def train(out: Path, work: Path, device: str, steps: int) -> dict[str, Any]:
    """Train a toy model with one weight, and raise KeyboardInterrupt at the step in `stop_at`, if there is one."""
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)

    def step_function(step: int, rng: np.random.Generator) -> dict[str, Tensor]:
        if stop_at and step == stop_at[0]:
            raise KeyboardInterrupt
        executed_steps.append((work.name, step))
        return {"loss": (model.weight - float(rng.normal())).square().sum()}

    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    train_loop("toy", model, optimizer, step_function, steps=steps, folder=work, average=0.9, save_seconds=0.0)
    out.mkdir(parents=True, exist_ok=True)
    (out / "value.txt").write_text(f"{model.weight.item():.8f}\n")
    return {"value": model.weight.item()}


TOY_PARTS = tuple(Part(name, __name__, name, "value.txt") for name in ("first", "second"))


@pytest.fixture(autouse=True)
def _reset_recorded_steps() -> None:
    executed_steps.clear()
    stop_at.clear()


def test_finished_parts_are_skipped(tmp_path: Path) -> None:
    metrics = build(tmp_path / "work", weights=tmp_path / "weights", parts=TOY_PARTS)
    assert executed_steps == [(name, step) for name in ("first", "second") for step in range(STEPS)]
    executed_steps.clear()
    assert build(tmp_path / "work", weights=tmp_path / "weights", parts=TOY_PARTS) == metrics
    assert executed_steps == []
    (tmp_path / "weights" / "second" / "value.txt").unlink()
    build(tmp_path / "work", weights=tmp_path / "weights", parts=TOY_PARTS)
    assert (tmp_path / "weights" / "SHA256SUMS").read_text().count("value.txt") == 2


def test_an_interrupted_part_resumes_and_reaches_the_same_result(tmp_path: Path) -> None:
    uninterrupted = build(tmp_path / "a", weights=tmp_path / "wa", parts=TOY_PARTS[:1])
    executed_steps.clear()
    stop_at.append(6)
    with pytest.raises(KeyboardInterrupt):
        build(tmp_path / "b", weights=tmp_path / "wb", parts=TOY_PARTS[:1])
    stop_at.clear()
    resumed = build(tmp_path / "b", weights=tmp_path / "wb", parts=TOY_PARTS[:1])
    assert [step for _, step in executed_steps] == list(range(STEPS))
    assert resumed["first"]["value"] == uninterrupted["first"]["value"]


def test_only_selects_parts_and_steps_scale_shortens_them(tmp_path: Path) -> None:
    build(tmp_path / "work", weights=tmp_path / "weights", parts=TOY_PARTS, only=["second"], steps_scale=0.3)
    assert executed_steps == [("second", step) for step in range(3)]
    with pytest.raises(ValueError, match="third"):
        build(tmp_path / "work", weights=tmp_path / "weights", parts=TOY_PARTS, only=["third"])


def test_checksums_use_the_sha256sum_format(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / "model.bin").write_bytes(b"weights")
    (tmp_path / "config.json").write_text("{}")
    write_checksums(tmp_path)
    digests = [hashlib.sha256(content).hexdigest() for content in (b"weights", b"{}")]
    listing = (tmp_path / "SHA256SUMS").read_text()
    assert listing == f"{digests[0]}  a/model.bin\n{digests[1]}  config.json\n"


def test_each_shipped_network_has_exactly_one_part() -> None:
    assert len({part.name for part in PARTS}) == len({(part.folder, part.file) for part in PARTS}) == len(PARTS)
    assert {part.folder for part in PARTS} == {path.name for path in world_build.WEIGHTS.iterdir() if path.is_dir()}
    for part in PARTS:
        training, steps = part.load()
        assert list(inspect.signature(training).parameters)[:4] == ["out", "work", "device", "steps"], part.name
        assert steps > STEPS, part.name
        assert (world_build.WEIGHTS / part.folder / part.file).is_file(), part.name


def test_shipped_weights_match_their_checksums_and_stay_small() -> None:
    assert (world_build.WEIGHTS / "SHA256SUMS").read_text() == checksums()
    total = sum(f.stat().st_size for f in world_build.WEIGHTS.rglob("*") if f.is_file())
    assert total <= 45e6


def test_quality_table_has_one_row_per_metric() -> None:
    table = quality_table({"a": {"x": 1.0, "minutes": 2}, "b": {"y": 0.123456}})
    assert table.row_count == 3
