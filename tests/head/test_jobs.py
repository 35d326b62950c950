"""Submitting to a head with token authentication: a run has one active job, however often it is submitted.

`head` holds the environment variables, including the token, for submitting to a real Ray head. The people have no
usable photos, so each job fails before training. Each start of a job's driver writes one numbered lease file.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from magicid import storage
from magicid.runs import lease
from magicid.runs.directory import Run
from ray_jobs.submitting.job_server import submission_id
from tests.ray_jobs import job

pytestmark = [pytest.mark.process_timing, pytest.mark.slow, pytest.mark.xdist_group("ray")]


def submit(head: dict[str, str], people: Path, out: Path, *more: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "ray_jobs.submit", "--working-dir", ".", "--identities", str(people)]
    return subprocess.run(
        [*command, "--out", str(out), *more],
        cwd=job.ROOT,
        env={**head, "COLUMNS": "300"},
        timeout=900,
        capture_output=True,
        text=True,
    )


def test_a_second_submit_follows_the_running_job_or_resumes_an_ended_one(head: dict[str, str], tmp_path: Path) -> None:
    people = tmp_path / "people.jsonl"
    out = tmp_path / "my run"
    people.write_text(json.dumps({"id": "x", "owner": "t", "photos": ["missing.png"]}) + "\n")
    name = submission_id(str(out))

    first = submit(head, people, out, "--no-wait")
    assert first.returncode == 0, first.stdout + first.stderr
    assert f"submitted {name}" in first.stdout
    again = submit(head, people, out, "--strict")
    assert f"{name} is pending already" in again.stdout or f"{name} is running already" in again.stdout
    assert "another command" in again.stdout
    assert again.returncode == 1  # no identity is usable, and the following command reports the job's failure
    assert "no identity of" in again.stdout
    assert f"{name} failed" in again.stdout

    resumed = submit(head, people, out)
    assert resumed.returncode == 1
    assert f"{name} has ended (failed); a new job resumes the run" in resumed.stdout
    assert f"submitted {name}-2" in resumed.stdout
    assert resumed.stdout.count("no identity of") == 1, "each start has its own log"
    drivers = storage.list_files(f"{out}/driver", ".json")
    assert [file.rsplit("/", 1)[1] for file in drivers if "lease" in file] == [
        "lease-00000001.json",
        "lease-00000002.json",
    ]
    newest_lease = lease.newest(Run(str(out)))
    assert newest_lease is not None
    assert newest_lease["submission"] == f"{name}-2"
    ray = Path(sys.executable).with_name("ray")
    listed = subprocess.run([ray, "job", "list"], env=head, capture_output=True, text=True, check=True).stdout
    assert "driver_exit_code=2" in listed, "nothing to do is an error"


def test_a_local_manifest_its_photos_and_a_prompt_file_are_uploaded(head: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "people.jsonl").write_text(json.dumps({"id": "x", "photos": ["1.png"]}) + "\n")
    (tmp_path / "1.png").write_text("this is no picture")
    out = tmp_path / "run"
    command = ["magicid", "submit", "--identities", "people.jsonl", "--out", str(out)]
    (tmp_path / "prompts.txt").write_text("a man jumps\na woman nods\n")
    command += ["--prompts.file=prompts.txt", "--prompts.training=1", "--prompts.heldout=1"]
    ended = subprocess.run(command, cwd=tmp_path, env=head, capture_output=True, text=True, timeout=900)
    assert ended.returncode == 1, ended.stdout + ended.stderr
    assert f"no identity of {out}/sent.jsonl can be used" in " ".join(ended.stdout.split())
    assert "x has 0 usable photos" in " ".join(ended.stdout.split()), "the photo arrived but is not an image"
    stored = storage.read_table(str(out / "prompts.parquet"))
    assert [row["text"] for row in stored] == ["a {class_word} jumps", "a {class_word} nods"]


def test_a_run_directory_inside_the_uploaded_code_is_rejected(head: dict[str, str], tmp_path: Path) -> None:
    lost = job.submit(job.command(Path("runs/lost"), tmp_path / "people.jsonl"), head)
    assert lost.returncode != 0
    assert "would be lost" in lost.stdout


def test_submission_errors_are_reported_with_their_cause(head: dict[str, str], tmp_path: Path) -> None:
    people = tmp_path / "people.jsonl"
    stranger = {**head, "RAY_AUTH_TOKEN": "0" * 32}
    assert job.submit(["true"], stranger).returncode != 0
    wrong = submit(stranger, people, tmp_path / "run")
    assert wrong.returncode == 2
    assert "RAY_AUTH_TOKEN" in wrong.stdout
    (port,) = job.free_ports(1)
    unreachable = submit(head, people, tmp_path / "run", "--address", f"http://127.0.0.1:{port}")
    assert unreachable.returncode == 2
    assert "no Ray cluster takes jobs at" in unreachable.stdout
    key = submit(head, people, tmp_path / "run", "--hpo.stpes=7")
    assert key.returncode == 2
    assert "hpo.steps" in key.stdout
