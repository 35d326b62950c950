"""Helpers that run a small version of the real job as a subprocess, and inspect its results."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from magicid import adapters, storage
from magicid.runs.directory import Run, training_uri
from magicid.schema import Pair, ScoredClip

ROOT = Path(__file__).parent.parent.parent
PAIRS = {"selection.static_pairs": 20, "selection.dynamic_pairs": 40}  # also select the paper's pairs, which need V_s
FEW_STILLS = {"stills.times": 1, "stills.count": 1, "sft.min_likeness": 0}  # a few steps cannot learn a face
SMALL = {
    **PAIRS,
    "repository.trained_clips": 4,
    "repository.base_clips": 4,
    "sampling.steps": 2,
    "sft.steps": 6,
    **FEW_STILLS,
    "hpo.steps": 6,
    "hpo.rounds": 1,
    "hpo.learning_rate": 1e-5,  # so low that the one validation clip does not cause a warning about HPO by chance
    "hpo.validation_clips": 1,
    "hpo.batch_size": 2,
    "hpo.noise_draws": 2,
    "hpo.validate_every": 6,
    "trainer.checkpoint_every": 3,
    "trainer.log_every": 1,
    "resources.slots": 1,
    "resources.generator.max_size": 1,
    "evaluation.clips": 2,
}
# Overrides that run a production recipe on a small model while keeping its GPU shares.
ON_GPUS = {
    **PAIRS, **FEW_STILLS,
    "backbone.dtype": "float32", "sampling.steps": 2, "identities.min_photos": 2, "identities.min_face_px": 20,
    "prompts.name": "face-world", "rewards.identity": "world:identity", "rewards.motion": "world:motion",
    "rewards.semantics": "world:prompt", "rewards.detection_size": 128, "rewards.motion_range": [0.0, 1.0],
    "repository.base_clips": 4, "repository.trained_clips": 4, "selection.motion_tolerance": 2.0, "sft.steps": 4,
    "trainer.precision": "float32", "evaluation.identity": "world:identity_metric", "evaluation.clips": 1,
    "sft.segmenter": "",
}  # fmt: skip


def command(out: Path, identities: Path, **overrides: object) -> list[str]:
    """Return the job's command line. In the names of `overrides`, `__` stands for a dot."""
    settings = {**SMALL, **{key.replace("__", "."): value for key, value in overrides.items()}}
    options = [f"--{key}={json.dumps(value)}" for key, value in settings.items()]
    return [
        sys.executable,
        "-m",
        "ray_jobs.customize",
        "--recipe",
        "face-world",
        "--identities",
        str(identities),
        "--out",
        str(out),
        *options,
    ]


def on_gpus(name: str, people: Path, out: Path, model: Path, **sizes: object) -> list[str]:
    """Return the job's arguments for the production recipe `name`."""
    settings = {**ON_GPUS, "backbone.path": str(model), **{key.replace("__", "."): v for key, v in sizes.items()}}
    overrides = [f"--{key}={json.dumps(value)}" for key, value in settings.items()]
    return ["--recipe", name, "--identities", str(people), "--out", str(out), *overrides]


def write_people(folder: Path, *names: str) -> Path:
    """Write a manifest of the named demo people, with absolute photo paths, and return its path."""
    rows = [json.loads(line) for line in (ROOT / "examples" / "demo.jsonl").read_text().splitlines()]
    for row in rows:
        row["photos"] = [str(ROOT / "examples" / photo) for photo in row["photos"]]
    file = folder / "people.jsonl"
    file.write_text("".join(json.dumps(row) + "\n" for row in rows if row["id"] in names))
    return file


def start(arguments: list[str], log: Path) -> subprocess.Popen[bytes]:
    """Start a job in a new process session, with its output appended to `log`."""
    environment = {**os.environ, "PYTHONUNBUFFERED": "1", "COLUMNS": "200"}
    environment.pop("RAY_ADDRESS", None)
    with log.open("ab") as output:
        return subprocess.Popen(
            arguments, cwd=ROOT, env=environment, stdout=output, stderr=subprocess.STDOUT, start_new_session=True
        )


def finish(arguments: list[str], log: Path, timeout_s: float = 900) -> int:
    """Run a job to completion and return its exit code."""
    process = start(arguments, log)
    try:
        return process.wait(timeout_s)
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)


def wait_for(
    condition: Callable[[], bool], process: subprocess.Popen[bytes], log: Path, timeout_s: float = 900
) -> None:
    """Poll until the condition holds; fails when the job ends before it does."""
    end = time.monotonic() + timeout_s
    while not condition():
        assert process.poll() is None, f"the job ended early:\n{log.read_text()[-3000:]}"
        assert time.monotonic() < end, f"timed out:\n{log.read_text()[-3000:]}"
        time.sleep(0.2)


def session_processes(leader: subprocess.Popen[bytes]) -> dict[int, str]:
    """Return the command lines of the job's descendant processes, by process id (Linux only)."""
    parents = {}
    names = {}
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit():
            continue
        try:
            fields = (entry / "stat").read_text().rsplit(")", 1)[1].split()
            names[int(entry.name)] = (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
            parents[int(entry.name)] = int(fields[1])
        except OSError, IndexError:
            continue  # the process exited in the meantime

    def belongs(pid: int) -> bool:
        while pid in parents:
            pid = parents[pid]
            if pid == leader.pid:
                return True
        return False

    return {pid: name for pid, name in names.items() if belongs(pid)}


def kill_all(leader: subprocess.Popen[bytes]) -> None:
    """Send SIGKILL to a process and all its descendants."""
    for pid in [leader.pid, *session_processes(leader)]:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    leader.wait()


def clips(out: Path) -> dict[str, int]:
    """Return the modification time in nanoseconds of each finished clip, by file name."""
    return {file.name: file.stat().st_mtime_ns for top in ("clips", "personal") for file in (out / top).rglob("*.mp4")}


def latents(run: Run) -> dict[str, str]:
    """Return the hashes of the latents of all scored clips, by clip id."""
    rows = run.read_parts("scored", ScoredClip)
    return {row.clip_id: storage.sha256_bytes(storage.read_bytes(run.path(str(row.latents_uri)))) for row in rows}


def sft_sha256(run: Run, identity_id: str) -> str:
    """Return the hash of the SFT adapter, which is HPO's reference model."""
    return storage.sha256_bytes(storage.read_bytes(run.path(training_uri(identity_id, "sft", adapters.WEIGHTS_NAME))))


def pair_ids(run: Run, identity_id: str) -> list[str]:
    """Return the ids of an identity's preference pairs, in order."""
    return [pair.pair_id for pair in run.read(f"pairs/{identity_id}.parquet", Pair)]


def adapter_sha256(out: Path, identity_id: str) -> str:
    """Return the verified hash of an identity's only published adapter."""
    (published,) = adapters.list_versions(str(out), identity_id)
    assert storage.sha256_bytes(storage.read_bytes(published.weights)) == published.sha256
    return published.sha256


def submit(arguments: list[str], environment: dict[str, str]) -> subprocess.CompletedProcess[str]:
    """Run `ray job submit --working-dir . -- ...` from the checkout, and wait for the job to end."""
    ray = Path(sys.executable).parent / "ray"
    end = time.monotonic() + 120
    while True:
        done = subprocess.run(
            [str(ray), "job", "submit", "--working-dir", ".", "--", *arguments],
            cwd=ROOT,
            env=environment,
            capture_output=True,
            text=True,
            timeout=900,
        )
        if "No available agent" not in done.stderr or time.monotonic() > end:  # its agent may start late
            return done
        time.sleep(2)


def free_ports(count: int) -> list[int]:
    """Return `count` unused local TCP ports."""
    sockets = [socket.socket() for _ in range(count)]
    try:
        for listener in sockets:
            listener.bind(("127.0.0.1", 0))
        return [listener.getsockname()[1] for listener in sockets]
    finally:
        for listener in sockets:
            listener.close()
