"""The job trains the people in the enrolment queue, with or without a manifest.

The HTTP endpoint queues the people who enrol through it, and submits a job without a manifest, which `start("", ...)`
stands for. `start` runs the real driver with stubs for Ray and the models. `at` maps a stage, such as the trainings
"sft" and "hpo", to a callback at its start. `serve_gpus` is the number of GPUs that Ray Serve holds, or None if Ray
Serve is not running.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from typer.testing import CliRunner

from magicid.cli import app
from magicid.people import enrolment_queue
from magicid.runs import commands, handover, ledger
from magicid.runs.directory import Run
from magicid.runs.lease import Lease
from magicid.runs.ledger import Ledger
from tests.ray_jobs.instant import manifest, person, start
from tests.reviews import require_approval

FIRST, SECOND = "enrolled-" + "1" * 16, "enrolled-" + "2" * 16


@pytest.fixture
def run(tmp_path: Path) -> Run:
    return Run(str(tmp_path / "run"))


def enqueue(run: Run, name: str, **columns) -> None:
    enrolment_queue.put(run, {"id": name, "owner": "a", "photos": [f"uploads/{name}/0"], **columns})


def states(outcome) -> dict[str, str]:
    return {name: record.state for name, record in outcome.records.items()}


def test_a_job_with_a_manifest_also_trains_people_who_enrol_while_it_runs(run, tmp_path):
    enqueue(run, FIRST)
    people = manifest(tmp_path, [person("ada"), person("enrolled-" + "3" * 16)])
    outcome = start(people, Path(run.location), at={"sft": lambda *_: enqueue(run, SECOND)})
    assert states(outcome) == {"ada": "done", FIRST: "done", SECOND: "done"}
    assert [row.name for row in outcome.rejected if "reserved" in row.problem] == ["enrolled-" + "3" * 16]


def test_a_job_without_a_manifest_leaves_the_operators_people_and_commands_alone(run):
    earlier = Ledger(run, 0, every_s=0)
    for name, state in {"ada": ledger.RUNNING, "bruno": ledger.WAITING, "carla": ledger.CANCELLED}.items():
        earlier.update(name, owner="a", state=state)
    earlier.close()
    commands.send(run, commands.RETRY, ["carla"])
    enqueue(run, FIRST)
    outcome = start("", Path(run.location))
    assert states(outcome) == {"ada": "waiting", "bruno": "waiting", "carla": "cancelled", FIRST: "done"}
    assert [command.identity_id for command in commands.pending(run)] == ["carla"]


def test_a_cancellation_ends_the_training_and_the_same_revision_does_not_resume_it(run):
    enqueue(run, FIRST)
    outcome = start("", Path(run.location), at={"sft": lambda *_: enrolment_queue.cancel(run, FIRST, 1)})
    assert (states(outcome), outcome.trained) == ({FIRST: "cancelled"}, [f"{FIRST}/sft"])
    enqueue(run, FIRST)
    assert states(start("", Path(run.location))) == {FIRST: "cancelled"}
    enqueue(run, FIRST, training_revision=2)
    resumed = start("", Path(run.location))
    assert (states(resumed), resumed.trained, resumed.records[FIRST].revision) == ({FIRST: "done"}, [f"{FIRST}/hpo"], 2)


def test_a_missing_row_only_pauses_the_training(run):
    enqueue(run, FIRST)
    paused = start("", Path(run.location), at={"sft": lambda *_: enrolment_queue.remove(run, FIRST)})
    assert states(paused) == states(start("", Path(run.location))) == {FIRST: "waiting"}
    enqueue(run, FIRST)
    assert start("", Path(run.location)).trained == [f"{FIRST}/hpo"]


def test_a_late_cancellation_spares_the_next_revision(run):
    enrolment_queue.cancel(run, FIRST, 1)
    enqueue(run, FIRST, training_revision=2)
    assert states(start("", Path(run.location))) == {FIRST: "done"}
    assert list(commands.pending(run)) == []


@pytest.mark.parametrize(
    ("gpus", "serve_gpus", "is_evaluated"), [(0, 0, True), (1, 1, False), (1, None, True), (2, 1, True)]
)
def test_the_endpoints_job_leaves_a_shared_gpu_to_the_videos(run, gpus, serve_gpus, is_evaluated):
    enqueue(run, FIRST)
    outcome = start("", Path(run.location), gpus=gpus, serve_gpus=serve_gpus)
    assert (states(outcome), outcome.events[-1] != "publish") == ({FIRST: "done"}, is_evaluated)


def test_a_shared_gpu_makes_test_clips_if_approval_is_required(run):
    require_approval(run.location)
    enqueue(run, FIRST)
    assert start("", Path(run.location), gpus=1, serve_gpus=1).events[-1] == "evaluation"


def test_retrain_reports_that_the_endpoints_job_ignores_a_manifests_people(run, tmp_path):
    start(manifest(tmp_path, [person("ada")]), Path(run.location))
    lease = Lease.take(run, 60, submission="run-0123abcd-enrolments")
    output = CliRunner().invoke(app, ["retrain", run.location, "ada"]).output
    lease.release()
    assert "when the job is submitted again; the running driver trains only" in output


def test_training_time_is_recorded_while_the_training_runs_and_only_once(run):
    seconds = []

    def train_for_150_s(accounts, name):
        before = accounts.ledger.records[name].device_seconds
        for _ in range(140):  # the driver's polls miss some of the time
            accounts.add_training_time(name, "hpo", 1.0)
        seconds.append(accounts.ledger.records[name].device_seconds - before)
        accounts.add_training(name, "hpo", 1, 150.0)
        seconds.append(accounts.ledger.records[name].device_seconds - before)

    enqueue(run, FIRST)
    start("", Path(run.location), at={"pairs": train_for_150_s})
    # Only whole minutes are recorded until the training ends.
    assert seconds == [120, 150]


def test_a_damaged_row_stops_no_other_enrolment(run):
    enqueue(run, FIRST)
    Path(run.path("queue", f"{SECOND}.json")).write_text("{")
    outcome = start("", Path(run.location))
    assert states(outcome) == {FIRST: "done"}
    assert [row.name for row in outcome.rejected] == [SECOND]


def test_the_endpoints_job_hands_the_run_over_to_a_waiting_operator(run, tmp_path, monkeypatch):
    enqueue(run, FIRST)
    lease = Lease.take(run, 60, submission="run-0123abcd-enrolments-2")
    messages = []
    monkeypatch.setattr(handover.time, "sleep", lambda _: lease.release())
    handover.wait_for_enrolments(run, messages.append)
    monkeypatch.undo()
    assert len(messages) == 1
    assert states(start("", Path(run.location))) == {FIRST: "waiting"}
    assert states(start(manifest(tmp_path, [person("ada")]), Path(run.location))) == {FIRST: "done", "ada": "done"}
