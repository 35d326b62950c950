"""Measures the bytes that processes read from disk to load a float32 Wan transformer from a read-only folder.

    python -m benchmarks.bench_loading [--out docs/results/loading.json]

The transformer has eight of Wan 2.1 14B's blocks, at half of their width. Only the last two rows have recorded hashes.
The model's files are evicted from the page cache before a process identifies the model, and again before it loads it,
as happens to a model that is larger than the free memory. Linux counts the bytes.

The last row instead adds up the files that a new node downloads or hashes to load the whole pipeline from a bucket.
A `file://` URL stands in for the bucket.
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
from unittest import mock

import psutil
import torch
from diffusers import WanTransformer3DModel

from magicid import storage
from magicid.models.backbones import base_sha256, load_backbone
from magicid.models.download import cache
from magicid.models.download.fetch import upload
from magicid.models.download.preparing import missing_copies, record_hashes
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


def bytes_from_bucket(folder: Path, bucket: str) -> int:
    """Upload a model, and return the bytes that a new node downloads or hashes to load all of its parts."""
    upload(folder, bucket)
    with (
        mock.patch.object(storage, "download", wraps=storage.download) as downloaded,
        mock.patch.object(storage, "sha256_file", wraps=storage.sha256_file) as hashed,
        mock.patch.object(storage, "sha256_stream", wraps=storage.sha256_stream) as streamed,
    ):
        load_backbone(tiny_recipe("wan-480p", bucket, backbone__dtype="bfloat16"))
    calls = (call for function in (downloaded, hashed, streamed) for call in function.call_args_list)
    return sum(storage.file_size(call.args[0]) for call in calls)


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

    original = read_only_copy("original", "prepared")
    prepared = read_only_copy("with-copy")
    fetched = scratch / "fetched"
    record_hashes(tiny_recipe("wan-480p", fetched, backbone__dtype="bfloat16"), fetched)
    return {
        "A node's first process, without the 16-bit copy": in_new_process(original),
        "A later process, without the copy": in_new_process(original),
        "A node's first process, with the copy": in_new_process(prepared),
        "A later process, with the copy": in_new_process(prepared),
        "One of a token group's eight ranks, with the copy": in_new_process(prepared, 8),
        "A node's first process, with the copy and recorded hashes": in_new_process(read_only_copy("recorded")),
        "A new node that copies the model from a bucket": round(
            bytes_from_bucket(fetched, f"file://{scratch}/bucket") / size, 3
        ),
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
