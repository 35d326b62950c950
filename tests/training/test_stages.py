"""DeepSpeed ZeRO 0 to 3, with one and with two workers, must train the same LoRA as plain PyTorch."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import safetensors.torch
import stage_worker
import torch
from torch import Tensor

pytestmark = pytest.mark.slow

HERE = Path(__file__).parent
STAGES = "0123"
# Tolerances for weights that a step changes by 1e-2. AdamW normalizes each gradient, so when one is nearly zero,
# CPU-dependent rounding can move that single weight much further than the others.
MEAN_TOLERANCE, MAX_TOLERANCE = 1e-6, 1e-4


@pytest.fixture(scope="module")
def plain() -> dict[str, Tensor]:
    """Train with plain PyTorch in one process, on the whole batch at once."""
    return stage_worker.train("torch", 0, checkpointing=False)


@pytest.fixture(scope="module")
def two_workers(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Run two workers over gloo, and return the folder with their results for each ZeRO stage."""
    folder = tmp_path_factory.mktemp("stages")
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "OMP_WAIT_POLICY": "PASSIVE"}
    environment["PYTHONPATH"] = str(HERE.parents[1])  # A script cannot import the package `tests` otherwise.
    logs = [folder / f"worker{rank}.log" for rank in range(2)]
    workers = []
    try:
        for rank, log in enumerate(logs):
            command = [sys.executable, str(HERE / "stage_worker.py"), str(rank), "2", str(folder), STAGES]
            with log.open("wb") as output:
                workers.append(subprocess.Popen(command, stdout=output, stderr=subprocess.STDOUT, env=environment))
        codes = [worker.wait(timeout=300) for worker in workers]
    finally:
        for worker in workers:
            worker.kill()
            worker.wait()
    assert codes == [0, 0], "\n".join(log.read_text(errors="replace")[-3000:] for log in logs)
    return folder


def assert_close(trained: dict[str, Tensor], plain: dict[str, Tensor]) -> None:
    assert trained.keys() == plain.keys()
    for key, tensor in trained.items():
        if key.startswith("log/"):
            assert float(tensor) == pytest.approx(float(plain[key]), rel=1e-3), key
            continue
        difference = (tensor - plain[key]).abs()
        assert float(difference.mean()) < MEAN_TOLERANCE, key
        assert float(difference.max()) < MAX_TOLERANCE, key


@pytest.mark.process_timing
@pytest.mark.parametrize("name", [*STAGES, "torch"])
def test_two_workers_equal_plain_torch(plain: dict[str, Tensor], two_workers: Path, name: str) -> None:
    """The case "torch" is the plain engine with gradient checkpointing, which processes one clip at a time."""
    assert_close(safetensors.torch.load_file(two_workers / f"{name}.safetensors"), plain)


@pytest.mark.xdist_group("deepspeed")
@pytest.mark.parametrize("stage", range(4))
def test_one_worker_equals_plain_torch(plain: dict[str, Tensor], stage: int) -> None:
    assert_close(stage_worker.train("deepspeed", stage, checkpointing=stage == 3), plain)


def test_one_side_at_a_time_equals_both_at_once(plain: dict[str, Tensor]) -> None:
    assert_close(stage_worker.train("torch", 0, checkpointing=True), plain)


def test_every_lora_b_matrix_is_updated(plain: dict[str, Tensor]) -> None:
    """The first step alone must update every B matrix, although the base model is frozen."""
    from tiny_backbone import LORA, TinyBackbone, trainer_settings

    from magicid.training.engines import create_engine

    backbone = TinyBackbone()
    engine = create_engine(
        backbone.transformer, backbone.lora_target_modules(), LORA, trainer_settings(), kind="torch", device="cpu"
    )
    for name, start in stage_worker.reference_for(engine).items():
        if ".lora_B." in name:
            assert float((plain[f"first/{name}"] - start).abs().max()) > 1e-3, name
    assert torch.equal(engine.lora_state()[name], torch.zeros_like(start))
