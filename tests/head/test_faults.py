"""A run in a bucket that suffers several faults produces the same results as an undisturbed run on a disk.

`finished` is the undisturbed run, which trained ada and bruno in the folder `home` with the settings `RUN`.
`TWO_FAULTS` kills the driver during clip generation, and then a trainer's node. `FOUR_FAULTS` kills the driver, a
raylet, a trainer and the driver again.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from magicid import storage
from magicid.runs.directory import Run
from magicid.schema import ScoredClip
from tests.head.conftest import RUN
from tests.object_store import s3_bucket
from tests.ray_jobs import job
from tests.ray_jobs.chaos import places, results, scenarios, trial

pytestmark = [pytest.mark.process_timing, pytest.mark.xdist_group("ray"), pytest.mark.timeout(2 * trial.ONE_START_S)]

S3_VARIABLES = ("AWS_ENDPOINT_URL", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
FOLDERS = ("backbone.path", "rewards.motion")
# The passes that this leaves out follow the last fault, and do not change the adapter.
WITHOUT_MEASUREMENTS = {"hpo.validate_every": 0, "evaluation.clips": 0}


def upload_people(folder: Path, destination: str, names: list[str]) -> str:
    """Copy the example people to a bucket, and return the location of a manifest that lists only `names`."""
    for file in folder.rglob("*.*"):
        storage.write_bytes(f"{destination}/{file.relative_to(folder).as_posix()}", file.read_bytes())
    good_rows = (folder / "demo.jsonl").read_text().splitlines()[:2]
    rows = [row for row in good_rows if json.loads(row)["id"] in names]
    storage.write_bytes(f"{destination}/good.jsonl", "\n".join(rows).encode())
    return f"{destination}/good.jsonl"


@pytest.mark.parametrize(
    ("faults", "names", "overrides"),
    [
        pytest.param(scenarios.TWO_FAULTS, ["ada"], WITHOUT_MEASUREMENTS, id="short", marks=pytest.mark.distributed),
        pytest.param(scenarios.FOUR_FAULTS, ["ada", "bruno"], {}, id="long", marks=pytest.mark.soak),
    ],
)
def test_faults_do_not_change_the_results(faults, names, overrides, finished, home, tmp_path) -> None:
    reference = results.reference(places.Place(str(finished)))
    undisturbed = Run(str(finished))
    expected_latents = job.latents(undisturbed)
    if overrides:
        clips = undisturbed.read_parts("scored", ScoredClip)
        clips = [clip for clip in clips if clip.identity_id in (*names, None) and clip.kind != "candidate"]
        expected_latents = {clip.clip_id: expected_latents[clip.clip_id] for clip in clips}
        videos = frozenset(Path(clip.video_uri).name for clip in clips)
        reference = replace(reference, adapters={name: reference.adapters[name] for name in names}, clips=videos)

    with s3_bucket(tmp_path / "s3.log", "minio") as bucket:
        out = f"{bucket}/run"
        settings = RUN | overrides | {key: str(shutil.copytree(home / RUN[key], tmp_path / key)) for key in FOLDERS}
        command = [sys.executable, "-m", "ray_jobs.customize", "--recipe", "demo", "--out", out]
        command += ["--identities", upload_people(home / "people", f"{bucket}/people", names)]
        command += [f"--{key}={json.dumps(value)}" for key, value in settings.items()]
        environment = {name: os.environ[name] for name in S3_VARIABLES}
        environment["PYTHONPATH"] = f"{job.ROOT}:{job.ROOT}/examples"  # The reference run has the example reward.

        outcome = scenarios.run_with_faults(faults, reference, tmp_path, places.Place(out, environment), command)
        assert outcome.problems == []
        assert outcome.adapters == len(reference.adapters) == len(names)
        disturbed = Run(out)
        assert job.latents(disturbed) == expected_latents, "a clip of the repository differs"
        assert all(job.sft_sha256(disturbed, name) == job.sft_sha256(undisturbed, name) for name in names)
        assert job.pair_ids(disturbed, "ada") == job.pair_ids(undisturbed, "ada")
        assert storage.read_bytes(f"{out}/report.html").startswith(b"<!")
        assert not [name for name in storage.list_files(out) if "partial" in name]
        assert "test-secret" not in (tmp_path / "driver.log").read_text()
