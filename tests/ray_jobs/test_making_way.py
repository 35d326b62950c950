"""On real Ray, a new person pauses an evaluation, and cancelling that person stops their training."""

from __future__ import annotations

import json

import pytest

from magicid import adapters
from magicid.runs import commands, ledger
from magicid.runs.directory import Run
from tests.ray_jobs import job

pytestmark = [pytest.mark.process_timing, pytest.mark.soak, pytest.mark.timeout(2700)]

ENDLESS_STEPS = 20_000  # these would take hours


def test_a_new_person_pauses_an_evaluation_which_resumes_when_their_training_is_cancelled(tmp_path):
    first, second, *_ = (
        json.loads(line)["id"] for line in (job.ROOT / "examples" / "demo.jsonl").read_text().splitlines()
    )
    newcomer = json.loads(job.write_people(tmp_path, second).read_text())
    people = job.write_people(tmp_path, first)
    run = Run(str(tmp_path / "run"))
    log = tmp_path / "job.log"

    def is_in(name, stage):
        record = ledger.read(run).get(name) if run.has("recipe.toml") else None
        return record is not None and record.stage == stage

    driver = job.start(job.command(tmp_path / "run", people, evaluation__clips=8, fleet__manifest_s=1), log)
    try:
        job.wait_for(lambda: is_in(first, "evaluation"), driver, log)
        with people.open("a") as manifest:
            manifest.write(json.dumps({**newcomer, "overrides": {"sft.steps": ENDLESS_STEPS}}) + "\n")
        job.wait_for(lambda: is_in(second, "sft") and run.has(f"training/{second}"), driver, log)
        assert ledger.read(run)[first].state == ledger.RUNNING, "the evaluation is paused"
        commands.send(run, commands.CANCEL, [second])
        assert driver.wait(900) == 0, log.read_text()[-3000:]
    finally:
        if driver.poll() is None:
            job.kill_all(driver)
    records = ledger.read(run)
    assert (records[first].state, records[second].state) == (ledger.DONE, ledger.CANCELLED)
    assert records[second].seconds["sft"] > 0
    assert any(content["metrics"] for _, content in adapters.list_manifests(run.location, first))
