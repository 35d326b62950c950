"""A batch on a real Ray head keeps its finished video while the time-stamp authority fails."""

import subprocess
import time

import pytest
import tenacity

from magicid import recipe
from magicid.runs.directory import Run
from tests.adapters.authorities import timestamp_authority
from tests.serve import people

pytestmark = [pytest.mark.process_timing, pytest.mark.distributed, pytest.mark.xdist_group("ray")]

CLIP_LIMIT_S = 20


@tenacity.retry(wait=tenacity.wait_fixed(0.1), stop=tenacity.stop_after_delay(300), reraise=True)
def wait_until(condition):
    assert condition()


def test_a_video_outwaits_its_time_limit_and_is_stamped_without_a_second_worker(head, home, tmp_path):
    run = Run(str(tmp_path / "run"))
    run.open(recipe.load(people.RECIPE), people.base_sha256())
    people.publish(run.location, "ada", 1, "team")
    (tmp_path / "videos.csv").write_text("person,prompt\nada,a person nods\n")
    log = tmp_path / "batch.log"
    with timestamp_authority(tmp_path / "authority") as authority, log.open("w") as output:
        command = ["ray", "job", "submit", "--", "python", "-m", "ray_jobs.generate", "--run", run.location]
        command += ["--requests", str(tmp_path / "videos.csv"), "--out", str(tmp_path / "out")]
        command += ["--timestamp-url", authority.url, "--sampling.steps=1", f"--fleet.clip_limit_s={CLIP_LIMIT_S}"]
        environment = head | {"PYTHONUNBUFFERED": "1"}
        with subprocess.Popen(command, cwd=home, env=environment, stdout=output, stderr=output) as batch:
            try:
                wait_until(lambda: "Videos: 1 new" in log.read_text() and authority.requests)  # The start tests it.
                authority.failure = "overloaded"
                wait_until(lambda: "waiting for the time-stamp authority" in log.read_text())
                time.sleep(CLIP_LIMIT_S + 5)
                assert not list((tmp_path / "out").rglob("*.mp4"))
            finally:
                authority.failure = None
    text = log.read_text()
    assert batch.returncode == 0, text
    assert len(list((tmp_path / "out").rglob("*.mp4"))) == 1
    after_the_outage = text.partition("a finished video waits")[2]
    assert "check the authority's URL" in after_the_outage
    assert "starting a worker" not in after_the_outage
    assert "loading the model" not in after_the_outage
