"""A run in a bucket that suffers four faults produces the same results as an undisturbed run on a disk."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from magicid import storage
from magicid.runs.directory import Run
from tests.head.conftest import RUN
from tests.object_store import s3_bucket
from tests.ray_jobs import chaos, job

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("ray"), pytest.mark.timeout(2 * chaos.ONE_START_S)]


def test_four_faults_in_one_run_do_not_change_its_results(finished: Path, home: Path, tmp_path: Path) -> None:
    with s3_bucket(tmp_path / "s3.log") as bucket:
        for file in (home / "people").rglob("*.*"):
            storage.write_bytes(f"{bucket}/people/{file.relative_to(home / 'people').as_posix()}", file.read_bytes())
        good = (home / "people" / "demo.jsonl").read_text().splitlines()[:2]
        storage.write_bytes(f"{bucket}/people/good.jsonl", "\n".join(good).encode())
        out, settings = f"{bucket}/run", RUN | {key: str(home / str(RUN[key])) for key in FOLDERS}
        command = [sys.executable, "-m", "ray_jobs.customize", "--recipe", "face-world", "--out", out]
        command += ["--identities", f"{bucket}/people/good.jsonl"]
        command += [f"--{key}={json.dumps(value)}" for key, value in settings.items()]

        reference = chaos.reference(chaos.Place(str(finished)))
        outcome = chaos.run_with_four_faults(reference, tmp_path, chaos.Place(out), command)
        assert outcome.problems == []
        assert outcome.adapters == len(reference.adapters) == 2
        undisturbed, disturbed = Run(str(finished)), Run(out)
        assert job.latents(disturbed) == job.latents(undisturbed), "a clip of the repository differs"
        assert all(job.sft_sha256(disturbed, name) == job.sft_sha256(undisturbed, name) for name in reference.adapters)
        assert job.pair_ids(disturbed, "ada") == job.pair_ids(undisturbed, "ada")
        assert storage.read_bytes(f"{out}/report.html").startswith(b"<!")
        assert not [name for name in storage.list_files(out) if "partial" in name]
        assert "test-secret" not in (tmp_path / "driver.log").read_text()


FOLDERS = ("backbone.path", "rewards.motion")
