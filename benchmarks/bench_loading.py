"""Measures the bytes that processes read from disk to load a float32 Wan transformer from a read-only folder.

    python -m benchmarks.bench_loading [--out docs/results/loading.json]

The transformer has eight of Wan 2.1 14B's blocks, at half of their width. Its folder has no recorded hashes.
The model's files are evicted from the page cache before a process identifies the model, and again before it loads it,
as happens to a model that is larger than the free memory. Linux counts the bytes.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import shutil
import tempfile
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import psutil
import torch
from diffusers import WanTransformer3DModel

from magicid.backbones import base_sha256, load_backbone
from magicid.models.download import cache
from magicid.models.download.preparing import missing_copies
from tests.tiny_models import tiny_recipe, tiny_wan_folder


def write_model(folder: Path) -> None:
    """Write a Wan pipeline with a transformer of 3 GB, and prepare its copy."""
    shutil.rmtree(tiny_wan_folder(folder) / "transformer")
    transformer = WanTransformer3DModel(num_attention_heads=20, ffn_dim=6912, num_layers=8, text_dim=2048)
    transformer.save_pretrained(folder / "transformer", max_shard_size="1GB")
    for copy in missing_copies(tiny_recipe("wan-480p", folder, backbone__dtype="bfloat16"), folder):
        copy.write()


def evict(folder: Path) -> None:
    """Remove a folder's weights from the page cache."""
    for file in folder.rglob("*.safetensors"):
        with file.open("rb") as stream:
            os.fsync(stream.fileno())
            os.posix_fadvise(stream.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def bytes_read(folder: Path, ranks: int) -> int:
    """Load the transformer, use the weights that the first of `ranks` ranks reads, and return the bytes read."""
    recipe = tiny_recipe("wan-480p", folder, backbone__dtype="bfloat16")
    before = psutil.Process().io_counters().read_bytes
    evict(folder)
    base_sha256(recipe)
    evict(folder)
    weights = list(load_backbone(recipe, parts=("transformer",)).transformer.parameters())
    for weight in weights[: len(weights) // ranks]:
        weight.clone()  # Like the copy to a GPU, this reads a memory-mapped weight.
    return int(psutil.Process().io_counters().read_bytes - before)


def measure(scratch: Path) -> dict[str, float]:
    """Return the bytes that each kind of process reads, relative to the size of the float32 files."""
    os.environ[cache.FOLDER] = str(scratch / "cache")
    write_model(scratch / "fetched")
    size = sum(file.stat().st_size for file in (scratch / "fetched/transformer").iterdir())

    def read_only_copy(name: str, *without: str) -> Path:
        folder = Path(shutil.copytree(scratch / "fetched", scratch / name, ignore=shutil.ignore_patterns(*without)))
        for path in (*folder.rglob("*"), folder):
            path.chmod(0o555)
        return folder

    def in_new_process(folder: Path, ranks: int = 1) -> float:
        with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as process:
            return round(process.submit(bytes_read, folder, ranks).result() / size, 3)

    original, prepared = read_only_copy("original", "prepared"), read_only_copy("with-copy")
    return {
        "A node's first process, without the 16-bit copy": in_new_process(original),
        "A later process, without the copy": in_new_process(original),
        "A node's first process, with the copy": in_new_process(prepared),
        "A later process, with the copy": in_new_process(prepared),
        "One of a token group's eight ranks, with the copy": in_new_process(prepared, 8),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, help="a JSON file for the results, from which `make docs` builds the table")
    out = parser.parse_args().out
    torch.set_num_threads(1)  # A thread pool does not survive a fork.
    with tempfile.TemporaryDirectory() as scratch:
        ratios = measure(Path(scratch))
    if not all(ratios.values()):
        raise SystemExit("nothing was read from a disk: set TMPDIR to a folder that is not in memory")
    print(text := json.dumps(ratios, indent=2))
    if out:
        out.write_text(f"{text}\n")


if __name__ == "__main__":
    main()
