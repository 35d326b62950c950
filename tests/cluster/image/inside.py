"""Runs in the image: turns a table's row into a signed video, as a batch's worker does."""

import os
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import torch

from magicid import adapters, recipe
from magicid.adapters import provenance
from magicid.clips.mp4 import decode_mp4
from magicid.models import backbones
from magicid.runs.directory import Run
from magicid.videos._batch import table
from magicid.videos._generation.checker import RequestChecker
from magicid.videos._generation.maker import VideoMaker
from magicid.videos._generation.safeguards import Safeguards


def check_environment() -> None:
    assert os.getuid() == 1000
    assert "CapEff:\t0000000000000000" in Path("/proc/self/status").read_text()
    assert not Path("/usr/share/zoneinfo/UTC").exists()
    assert find_spec("pytest") is None, "only the image's locked packages may be visible"
    for name in ("ray_jobs.customize", "ray_jobs.pilot", "ray_jobs.generate", "serve.app"):
        assert import_module(name).__file__.startswith("/opt/magicid/code/")
    for name in ("cv2", "deepspeed", "insightface", "onnxruntime", "pillow_heif", "psycopg", "s3fs", "gcsfs"):
        import_module(name)  # The jobs import these late, and they may need the system's libraries.


def read_row(file: Path) -> table.Row:
    ordered_at = pa.array([0], pa.timestamp("us", "UTC"))
    pq.write_table(pa.table({"person": ["ada"], "prompt": ["a person nods"], "ordered_at": ordered_at}), file)
    (row,) = table.read_requests(str(file))
    assert row.columns["ordered_at"].startswith("1970-01-01")
    return row


def make_run(folder: Path) -> Run:
    """Create a run in which ada has a small untrained adapter."""
    settings = recipe.load("face-world", {"sampling.steps": 4, "sampling.steering": 0})
    base = backbones.base_sha256(settings)
    run = Run(str(folder))
    run.open(settings, base)
    name = "transformer_blocks.0.attn.to_q"
    layer = backbones.load_backbone(settings, parts=("transformer",), device="cpu").transformer.get_submodule(name)
    weights = {
        f"transformer.{name}.lora_A.weight": torch.full((1, layer.in_features), 0.01),
        f"transformer.{name}.lora_B.weight": torch.full((layer.out_features, 1), 0.01),
    }
    manifest = adapters.AdapterManifest(base, "0" * 64, rank=1, alpha=1, consent="a cartoon")
    adapters.publish(run.location, "ada", adapters.to_bytes(weights, 1, 1), manifest)
    return run


def main() -> None:
    check_environment()
    home = Path.home()
    row = read_row(home / "videos.parquet")
    run = make_run(home / "run")
    request = RequestChecker(run.location, run.recipe()).check(row.people, row.prompt, row.options)
    safeguards = Safeguards(provenance.Signer.self_made(home / "signing"), visible_label=True)
    video = VideoMaker(run.location, run.recipe(), "cpu", safeguards).make(request).mp4

    signature = provenance.read(video, (home / "signing/root.pem").read_bytes())
    assert (signature.state, signature.trusted) == ("valid", True), signature
    frames, _ = decode_mp4(video)
    assert len(frames) == run.recipe().sampling.frames
    print(f"The image made a signed video of {len(frames)} frames as UID {os.getuid()}.")


if __name__ == "__main__":
    main()
