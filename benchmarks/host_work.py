"""Measures the host's work for an operation, on a disk or on MinIO, in this checkout and in an earlier one.

A benchmark defines a top-level function that takes the URL of an empty folder and returns a `Cost` for each of its
operations, and passes that function to `compare`:

    def measure(root: str) -> dict[str, Cost]:
        with measuring() as cost:
            storage.write_bytes(f"{root}/adapter", weights)
        return {"write an adapter": cost}

    if __name__ == "__main__":
        compare(measure, argument_parser(__doc__).parse_args())

The function runs in a new process for each checkout and storage. That process imports `benchmarks` from this checkout,
and all other packages from the measured one. The measurements need Linux.
"""

from __future__ import annotations

import argparse
import ctypes
import gc
import hashlib
import importlib
import inspect
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from unittest.mock import patch

if TYPE_CHECKING:
    from torch import Tensor, nn

    from magicid.recipe import Recipe

CHECKOUT = Path(__file__).parents[1]
STORAGES = ("disk", "minio")
MONTH_S = 30 * 24 * 3600
# The dollars per request of S3 Standard in us-east-1. Deletions are free, and all other requests cost as a write.
_READ_PRICE = 0.4e-6
_WRITE_PRICE = 5e-6


class Request(NamedTuple):
    """One S3 request, with botocore's name of its method, its key or prefix, and the bytes of its object data."""

    method: str
    key: str
    size: int

    @property
    def dollars(self) -> float:
        if self.method.startswith(("delete", "abort")):
            return 0.0
        return _READ_PRICE if self.method.startswith(("get", "head")) else _WRITE_PRICE


@dataclass
class Cost:
    """The work of all threads of this process. The work of MinIO and of child processes is not included.

    Attributes:
        read, written: The bytes of S3 objects, or without any S3 request, the bytes of all system calls.
        hashed: The bytes that SHA-256 processed, apart from the S3 client's checksums.
        memory: The bytes by which the peak of the resident memory exceeded its value at the start.
        extra: Further results that the benchmark adds, by name and unit.
    """

    seconds: float = 0.0
    cpu_seconds: float = 0.0
    read: int = 0
    written: int = 0
    hashed: int = 0
    requests: int = 0
    dollars: float = 0.0
    memory: int = 0
    extra: dict[str, float] = field(default_factory=dict)

    def __str__(self) -> str:
        measured = (
            f"{self.seconds:6.2f} s, {self.cpu_seconds:6.2f} CPU-s; read {self.read / 1e6:5.0f}, "
            f"wrote {self.written / 1e6:5.0f}, hashed {self.hashed / 1e6:5.0f} MB; {self.requests:4} requests; "
            f"peak +{self.memory / 1e9:.2f} GB"
        )
        extra = [f"{name} {value:.2f}" for name, value in self.extra.items()]
        return "; ".join([measured, *extra] if self.seconds else extra)


@contextmanager
def recording_requests() -> Iterator[list[Request]]:
    """Yield a list that receives each S3 request of this process, including the failed ones."""
    import s3fs  # The GPU tests import this module in environments without the `s3` extra.

    requests: list[Request] = []
    call = s3fs.S3FileSystem._call_s3

    async def record(fs: s3fs.S3FileSystem, method: str, *arguments: Any, **options: Any) -> Any:
        size = len(options.get("Body", b""))
        try:
            response = await call(fs, method, *arguments, **options)
            size += response["ContentLength"] if method == "get_object" else 0
            return response
        finally:
            requests.append(Request(method, options.get("Key", options.get("Prefix", "")), size))

    with patch.multiple(s3fs.S3FileSystem, _call_s3=record, call_s3=s3fs.core.sync_wrapper(record)):
        yield requests


@contextmanager
def recording_hashes() -> Iterator[list[int]]:
    """Yield a list that receives the size of each piece of data that SHA-256 processes."""
    sizes: list[int] = []
    new = hashlib.new

    class Sha256:
        def __init__(self, data: bytes = b"", **options: bool) -> None:
            self._hash = new("sha256", **options)
            self.update(data)

        def update(self, data: bytes) -> None:
            sizes.append(memoryview(data).nbytes)
            self._hash.update(data)

        def __getattr__(self, name: str) -> Any:
            return getattr(self._hash, name)

    def by_name(name: str, data: bytes = b"", **options: bool) -> Any:  # `hashlib.file_digest` calls this.
        return Sha256(data, **options) if name == "sha256" else new(name, data, **options)

    with patch.multiple(hashlib, sha256=Sha256, new=by_name):
        yield sizes


@contextmanager
def measuring() -> Iterator[Cost]:
    """Yield a `Cost` that is filled in when the block ends."""
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)  # Otherwise the block could reuse freed memory, which would hide its peak.
    Path("/proc/self/clear_refs").write_text("5")  # This resets the peak.
    cost = Cost()
    resident_kib = _process_value("status", "VmRSS")
    read = _process_value("io", "rchar")
    written = _process_value("io", "wchar")
    started = time.perf_counter()
    cpu_started = time.process_time()
    with recording_requests() as requests, recording_hashes() as hashed:
        yield cost
    cost.seconds = time.perf_counter() - started
    cost.cpu_seconds = time.process_time() - cpu_started
    if requests:
        cost.read = sum(request.size for request in requests if request.method == "get_object")
        cost.written = sum(request.size for request in requests) - cost.read
    else:
        cost.read = _process_value("io", "rchar") - read
        cost.written = _process_value("io", "wchar") - written
    cost.hashed = sum(hashed)
    cost.requests = len(requests)
    cost.dollars = sum(request.dollars for request in requests)
    cost.memory = 1024 * (_process_value("status", "VmHWM") - resident_kib)


def _process_value(file: str, name: str) -> int:
    return int(re.findall(rf"{name}:\s+(\d+)", Path("/proc/self", file).read_text())[0])


def published_transformer(recipe: Recipe) -> nn.Module:
    """Return the recipe's transformer with its published shapes. Its weights take no memory, and are all zero."""
    import torch

    from magicid.operations.planning.random_weights import RandomBackbone
    from magicid.operations.planning.sizes import published_sizes

    backbone = RandomBackbone(recipe, published_sizes(recipe), parts=(), device=torch.device("cpu"))
    transformer = backbone.pipeline.transformer
    for module in transformer.modules():
        for name, parameter in list(module.named_parameters(recurse=False)):
            zeros = torch.zeros((), dtype=parameter.dtype).expand(parameter.shape)
            setattr(module, name, torch.nn.Parameter(zeros, requires_grad=False))
    return transformer


def random_lora(recipe: Recipe) -> dict[str, Tensor]:
    """Return the float32 tensors of a random adapter with the published shapes, for all of the recipe's experts."""
    import torch

    from magicid import video_models

    model = video_models.get(recipe.backbone.kind)
    targets = re.compile(model.lora_target_modules(recipe.lora))
    tensors = {}
    for name, layer in published_transformer(recipe).named_modules():
        if targets.fullmatch(name):
            for expert in model.experts:
                tensors[f"{expert}.{name}.lora_A.weight"] = torch.rand(recipe.lora.rank, layer.in_features)
                tensors[f"{expert}.{name}.lora_B.weight"] = torch.rand(layer.out_features, recipe.lora.rank)
    return tensors


def argument_parser(description: str | None, storages: tuple[str, ...] = STORAGES) -> argparse.ArgumentParser:
    """Return a parser with the options that `compare` needs. Any storage but "minio" gets a local folder."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--against", type=Path, metavar="FOLDER", help="another checkout to measure in the same run")
    parser.add_argument("--storage", nargs="+", choices=storages, default=storages)
    return parser


def compare(measure: Callable[..., dict[str, Cost]], options: argparse.Namespace, **arguments: Any) -> None:
    """Print the costs of `measure(root, **arguments)` for each storage and checkout. The arguments must be JSON."""
    checkouts = {"this checkout": CHECKOUT}
    if options.against:
        checkouts = {options.against.resolve().name: options.against.resolve()} | checkouts
    for kind in options.storage:
        results = {label: _measure_checkout(folder, kind, measure, arguments) for label, folder in checkouts.items()}
        for operation in results["this checkout"]:
            print(f"{operation} ({kind})")
            for label, costs in results.items():
                print(f"  {label:16}{costs.get(operation, 'not measured')}", flush=True)


def _measure_checkout(
    checkout: Path, kind: str, measure: Callable[..., dict[str, Cost]], arguments: dict[str, Any]
) -> dict[str, Cost]:
    from tests.object_store import BUCKET, s3_server

    if not (checkout / "magicid").is_dir():
        raise SystemExit(f"{checkout} is not a checkout of magicid: create one with `git worktree add FOLDER COMMIT`")
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "benchmarks").symlink_to(CHECKOUT / "benchmarks")
        result = Path(folder, "result.json")

        def run(root: str, environment: dict[str, str]) -> None:
            call = [Path(inspect.getfile(measure)).stem, measure.__name__, root, json.dumps(arguments), str(result)]
            environment = os.environ | environment | {"PYTHONPATH": os.pathsep.join([folder, str(checkout)])}
            program = "import sys; from benchmarks.host_work import _measure_here; _measure_here(*sys.argv[1:])"
            subprocess.run([sys.executable, "-P", "-c", program, *call], env=environment, cwd=checkout, check=True)

        if kind == "minio":
            with s3_server(Path(folder, "minio.log"), kind) as environment:
                run(f"s3://{BUCKET}/root", environment)
        else:
            Path(folder, "root").mkdir()
            run(f"{folder}/root", {})
        return {operation: Cost(**cost) for operation, cost in json.loads(result.read_text()).items()}


def _measure_here(module: str, function: str, root: str, arguments: str, result: str) -> None:
    costs = getattr(importlib.import_module(f"benchmarks.{module}"), function)(root, **json.loads(arguments))
    Path(result).write_text(json.dumps({operation: asdict(cost) for operation, cost in costs.items()}))
