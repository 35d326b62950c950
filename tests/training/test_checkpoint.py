"""Saving and loading checkpoints, skipping corrupt ones, and keeping only the last two."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch

from magicid.errors import ReferenceMovedError, StorageError, TrainingError
from magicid.training.checkpoint import Checkpoint, CheckpointStore
from magicid.training.engine import AdamState


def checkpoint(step: int) -> Checkpoint:
    random = torch.Generator().manual_seed(step)
    parts = [{f"block.{i}.lora_A.weight": torch.randn(2, 3, generator=random) for i in range(2)} for _ in range(3)]
    return Checkpoint(
        step=step,
        lora=parts[0],
        adam=AdamState(step, parts[1], parts[2]),
        reference_sha256="r",
        settings_sha256="s",
        seed=3,
        reference_errors={"b/0": (0.25, 0.5), "a/1": (float(torch.tensor(0.1)), 2.0)},
        history=[{"step": 1.0, "loss": 0.5}],
    )


def test_a_checkpoint_round_trips(tmp_path: Path) -> None:
    store = CheckpointStore(str(tmp_path), "hpo")
    written = checkpoint(4)
    store.save(written)
    read = store.resume("r", "s")
    assert read is not None
    for name, tensor in written.lora.items():
        assert torch.equal(read.lora[name], tensor)
        assert torch.equal(read.adam.exp_avg[name], written.adam.exp_avg[name])
        assert torch.equal(read.adam.exp_avg_sq[name], written.adam.exp_avg_sq[name])
    assert (read.step, read.adam.step, read.seed) == (4, 4, 3)
    assert read.reference_errors == written.reference_errors
    assert read.history == written.history


def test_the_last_two_checkpoints_of_each_stage_are_kept(tmp_path: Path) -> None:
    store = CheckpointStore(str(tmp_path), "hpo")
    assert store.load() is None
    CheckpointStore(str(tmp_path), "sft").save(checkpoint(99))
    for step in (2, 4, 6):
        store.save(checkpoint(step))
    assert sorted(f.name for f in tmp_path.iterdir()) == [
        "hpo-00000004.safetensors",
        "hpo-00000006.safetensors",
        "sft-00000099.safetensors",
    ]


@pytest.mark.parametrize("damage", ["truncated", "flipped", "empty", "text"])
def test_a_corrupt_checkpoint_is_skipped_and_removed(
    tmp_path: Path, damage: str, caplog: pytest.LogCaptureFixture
) -> None:
    store = CheckpointStore(str(tmp_path), "hpo")
    store.save(checkpoint(2))
    newest = Path(store.save(checkpoint(4)))
    data = newest.read_bytes()
    flipped = data[:-9] + bytes([data[-9] ^ 1]) + data[-8:]
    newest.write_bytes(
        {"truncated": data[: len(data) // 2], "flipped": flipped, "empty": b"", "text": b"not a checkpoint"}[damage]
    )
    read = store.load()
    assert read is not None
    assert read.step == 2
    assert "is corrupt" in caplog.text
    assert not newest.exists()


def test_corrupt_checkpoints_do_not_evict_new_ones(tmp_path: Path) -> None:
    store = CheckpointStore(str(tmp_path), "hpo")
    for step in (8, 10):
        Path(store.save(checkpoint(step))).write_bytes(b"")
    assert store.load() is None
    for step in (2, 4):
        store.save(checkpoint(step))
    assert sorted(f.name for f in tmp_path.iterdir()) == ["hpo-00000002.safetensors", "hpo-00000004.safetensors"]


def test_a_temporarily_unreadable_checkpoint_is_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = CheckpointStore(str(tmp_path), "hpo")
    locations = [store.save(checkpoint(step)) for step in (2, 4)]
    down = {locations[1]}

    def read(location: str) -> bytes:
        if location in down:
            raise StorageError(f"cannot read {location}: time-out", "try again")
        return Path(location).read_bytes()

    monkeypatch.setattr("magicid.training.checkpoint.read_bytes", read)
    older = store.load()
    assert older is not None
    assert older.step == 2
    down.update(locations)
    with pytest.raises(StorageError, match="time-out"):  # Returning None would restart the training.
        store.load()
    down.clear()
    newest = store.load()
    assert newest is not None
    assert newest.step == 4


def test_resuming_with_a_different_reference_is_rejected(tmp_path: Path) -> None:
    store = CheckpointStore(str(tmp_path), "hpo")
    store.save(replace(checkpoint(2), reference_sha256="5123456789abcdef"))
    for other in ("0123456789abcdef", "f123456789abcdef"):
        with pytest.raises(ReferenceMovedError, match=f"reference 5123456789ab, but .* is now {other[:12]} "):
            store.resume(other, "s")


@pytest.mark.parametrize("other", ["a", "z"])
def test_resuming_with_different_settings_is_rejected(tmp_path: Path, other: str) -> None:
    store = CheckpointStore(str(tmp_path), "hpo")
    store.save(checkpoint(2))
    with pytest.raises(TrainingError, match="other settings"):
        store.resume("r", other)


def test_the_tensors_start_at_a_multiple_of_eight_bytes(tmp_path: Path) -> None:
    for digits in range(8):  # The header has every length modulo 8.
        data = Path(CheckpointStore(str(tmp_path), "hpo").save(replace(checkpoint(1), seed=10**digits))).read_bytes()
        header = data[8 : 8 + int.from_bytes(data[:8], "little")]
        assert len(header) % 8 == 0
        assert len(header) - len(header.rstrip()) < 8


def test_unwritable_storage_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    with pytest.raises(StorageError, match="cannot write"):
        CheckpointStore(str(tmp_path / "file"), "hpo").save(checkpoint(1))


def test_checkpoints_work_on_an_fsspec_url() -> None:
    store = CheckpointStore("memory://checkpoints/anna", "hpo")
    for step in (1, 2, 3):
        store.save(checkpoint(step))
    read = store.load()
    assert read is not None
    assert read.step == 3
