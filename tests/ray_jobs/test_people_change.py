"""When the manifest or consent changes during a run, each person is trained once, unchanged, and only with consent.

`start` runs or resumes the real driver with stubs for Ray and the models. `at` maps `<stage>` or `<id>/<stage>` to a
callback that runs once at its start, and `stop` interrupts the job with a LeaseError. The stages include, in this
order, check, photo clips, sft (fine-tuning), trained clips, pairs and hpo (preference optimisation).

`manifest` overwrites the same file each time, and a `person` has the owner "a" and the photo x.png by default. A wave
is a group of people who are trained together, and `fleet.window` limits the people in training.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from threading import Event
from types import SimpleNamespace
from typing import NoReturn

import numpy as np
import pytest

from magicid import storage
from magicid.errors import LeaseError, MagicIDError, StorageError
from magicid.operations import status
from magicid.operations.deletion import sweep
from magicid.operations.deletion.proof import scan
from magicid.people.manifests import ManifestRow, read_manifest
from magicid.people.originals import settings_sha256, stamp
from magicid.people.privacy import consent
from magicid.runs import commands, ledger
from magicid.runs.attempts import Attempts
from magicid.runs.directory import Run, training_uri
from magicid.runs.ledger import Record
from magicid.schema import Clip, MetricRow, ScoredClip
from ray_jobs import customize, method
from ray_jobs.job import Job
from ray_jobs.monitoring.accounts import Accounts
from ray_jobs.scheduling.wave_member import WaveMember
from tests.ray_jobs.instant import manifest, person, settings, start, stop

pytestmark = pytest.mark.slow


def test_a_run_resumes_after_its_driver_stops(tmp_path: Path) -> None:
    people = manifest(tmp_path, [person("ada"), person("bo", "b")])
    out = tmp_path / "run"
    with pytest.raises(LeaseError):
        start(people, out, at={"hpo": stop})
    outcome = start(people, out)
    assert sorted(outcome.published) == ["ada", "bo"]
    assert sorted(outcome.trained) == ["ada/hpo", "bo/hpo"]
    assert (outcome.records["ada"].state, outcome.records["ada"].attempts) == (ledger.DONE, {"sft": 1.0, "hpo": 1.0})
    for folder, rows in (("scored", ScoredClip), ("evaluation", MetricRow)):
        names = [(row.identity_id, row.clip_id) for row in Run(str(out)).read_parts(folder, rows)]  # type: ignore[attr-defined]
        assert names
        assert len(names) == len(set(names)), "a clip was made twice"
    again = start(people, out)
    assert (again.made, again.trained, again.published) == ([], [], [])


def test_one_wave_trains_while_the_other_generates_clips(tmp_path: Path) -> None:
    trains = Event()
    makes = Event()
    people = manifest(tmp_path, [person("ada"), person("bo")])

    def ada_trains(accounts: Accounts, name: str) -> None:
        trains.set()
        assert makes.wait(20), "bo waits for ada"

    at = {
        "ada/sft": ada_trains,
        "bo/check": lambda *_: trains.wait(20),
        "bo/photo clips": lambda *_: makes.set(),
    }
    outcome = start(people, tmp_path / "run", settings(fleet__window=2), at, gpus=2)
    assert sorted(outcome.published) == ["ada", "bo"]
    assert outcome.rejected == []


def test_a_window_of_one_runs_identities_one_after_the_other(tmp_path: Path) -> None:
    published = list[int]()
    people = manifest(tmp_path, [person("ada"), person("bo")])
    at = {"bo/check": lambda accounts, _: published.append(accounts.ledger.records["ada"].published_revision)}
    assert len(start(people, tmp_path / "run", settings(fleet__window=1), at, gpus=2).published) == 2
    assert published == [1]


def test_a_published_early_checkpoint_is_evaluated_and_left_out_of_the_curve(tmp_path: Path) -> None:
    def keeps(accounts: Accounts, name: str) -> None:
        for step in (3, 6):
            place = accounts.run.path(training_uri(name, "hpo", f"steps/step-{step:06d}.safetensors"))
            storage.write_arrays(place, {"x.lora_A.weight": np.arange(step)})

    def early(clip: Clip) -> float:
        return 0.9 if clip.step == run_recipe.sft.steps + 3 else 0.5

    run_recipe = settings(hpo__steps=9, hpo__validate_every=3, evaluation__every=3)
    start(manifest(tmp_path, [person("ada")]), tmp_path / "run", run_recipe, {"hpo": keeps}, likeness=early)
    before = run_recipe.sft.steps
    run = Run(str(tmp_path / "run"))
    for folder, steps in (("evaluation", {3}), ("curve", {6})):
        rows = run.read_parts(f"{folder}/ada", MetricRow)
        assert {row.step - before for row in rows if row.method == "hpo"} == steps


def test_a_resume_trains_only_new_rows(tmp_path: Path) -> None:
    out = tmp_path / "run"
    rows = [person(f"p{number}") for number in range(4)]
    pairwise = settings(fleet__window=2)  # The first three people need two waves.
    assert len(start(manifest(tmp_path, rows[:3]), out, pairwise).published) == 3
    at = {"sft": lambda *_: manifest(tmp_path, [*rows, person("later")])}
    assert sorted(start(manifest(tmp_path, rows), out, pairwise, at).published) == ["later", "p3"]
    shutil.rmtree(out / "adapters" / "p1")
    assert start(manifest(tmp_path, rows), out, pairwise).trained == [], "a missing adapter is no request"


def test_an_identity_whose_overrides_train_no_adapter_fails_alone(tmp_path: Path) -> None:
    tokens = person("bo", overrides={"sft.tokens": 2})
    outcome = start(manifest(tmp_path, [person("ada"), tokens]), tmp_path / "run")
    assert outcome.published == ["ada"]
    assert "sft.tokens = 2 trains no adapter" in outcome.records["bo"].problem


def test_a_changed_row_is_not_trained_under_its_old_id(tmp_path: Path) -> None:
    out = tmp_path / "run"
    rows = [person(name) for name in ("ada", "bo", "cy")]
    with pytest.raises(LeaseError):
        start(manifest(tmp_path, rows), out, at={"photo clips": stop})
    captions = {"captions": ["a {class_word} in the snow"]}
    changed = [person("ada", photos=["y.png"]), rows[1], person("cy", **captions), person("new", photos=["y.png"])]
    outcome = start(manifest(tmp_path, changed), out)
    assert sorted(outcome.published) == ["bo", "new"]
    for name in ("ada", "cy"):
        record = outcome.records[name]
        assert (record.state, record.adapter) == (ledger.FAILED, None)
        assert record.problem == f"{name} has changed in the manifest since its photos were checked"
    assert sorted(start(manifest(tmp_path, rows), out).published) == ["ada", "cy"], (
        "the original rows are accepted again"
    )


def test_a_changed_row_is_detected_even_if_the_ledger_is_lost(tmp_path: Path) -> None:
    out = tmp_path / "run"
    rows = [person("ada"), person("bo")]
    (tmp_path / "x.png").write_text("a photo")
    with pytest.raises(LeaseError):
        start(manifest(tmp_path, rows), out, at={"photo clips": stop})
    shutil.rmtree(out / "ledger")
    outcome = start(manifest(tmp_path, [rows[0], person("bo", overrides={"hpo.steps": 5})]), out)
    assert (outcome.published, outcome.records["bo"].state) == (["ada"], ledger.FAILED)


def test_a_corrected_row_applies_to_later_waves_and_is_rejected_in_the_running_one(tmp_path: Path) -> None:
    rows = [person("ada"), person("bo"), person("cy")]
    quick = {"overrides": {"hpo.steps": 5}}
    at = {"ada/sft": lambda *_: manifest(tmp_path, [person("ada", **quick), rows[1], person("cy", **quick)])}
    out = tmp_path / "run"
    outcome = start(manifest(tmp_path, rows), out, settings(fleet__quotas={"a": 1}), at)
    assert sorted(outcome.published) == ["ada", "bo", "cy"]
    assert [(row.name, row.problem) for row in outcome.rejected] == [
        ("ada", "ada has changed in the manifest since it was started")
    ]
    steps = {name: Run(str(out)).identity(name).overrides for name in ("ada", "cy")}
    assert steps == {"ada": {}, "cy": {"hpo.steps": "5"}}


def test_consent_may_be_withdrawn_until_the_end(tmp_path: Path) -> None:
    out = tmp_path / "run"
    rows = [person("ada", consent="form-1"), person("bo", consent="form-1")]
    run_recipe = settings(identities__require_consent=True)
    at = {"sft": lambda *_: manifest(tmp_path, [person("ada"), rows[1]])}
    outcome = start(manifest(tmp_path, rows), out, run_recipe, at)
    assert (outcome.published, "ada/hpo" in outcome.trained) == (["bo"], False)
    ada = outcome.records["ada"]
    delete = f"magicid identities delete ada --run {out}"
    left = "photos and clips and training files"
    assert (ada.state, ada.problem) == (ledger.FAILED, f"ada has no consent reference; the run still has {left} of ada")
    assert f"remove them: {delete}; if they consent, correct the row and run" in str(ada.action)
    stale = start(manifest(tmp_path, rows), out, run_recipe)
    assert (stale.published, stale.records["ada"].state) == ([], ledger.FAILED)
    consent.grant(str(out), "ada", "form-2")
    assert start(manifest(tmp_path, rows), out, run_recipe).published == ["ada"]
    # A withdrawal after publication is reported with the command that deletes the adapter.
    outcome = start(manifest(tmp_path, [rows[0], {**rows[1], "photos": [], "consent": "no"}]), out, run_recipe)
    (rejection,) = outcome.rejected
    assert rejection.problem == "bo has an adapter and has not consented: the manifest said 'no'"
    assert rejection.action == f"magicid identities delete bo --run {out}"


def test_a_withdrawal_by_command_stops_a_running_job_whose_manifest_still_grants(tmp_path: Path) -> None:
    out = tmp_path / "run"
    rows = [person(name, consent_status="granted", consent="form-1") for name in ("ada", "bo")]

    def withdraw(*_: object) -> None:
        consent.withdraw(str(out), "ada")
        manifest(tmp_path, [{**rows[0], "consent": "form-22"}, rows[1]])

    outcome = start(manifest(tmp_path, rows), out, at={"sft": withdraw})
    assert (outcome.published, "ada/hpo" in outcome.trained) == (["bo"], False)
    assert outcome.records["ada"].problem == "ada has not consented: consent was withdrawn by command"


def test_an_unfinished_identity_that_left_the_manifest_fails_on_resume(tmp_path: Path) -> None:
    out = tmp_path / "run"
    rows = [person("ada"), person("bo")]
    with pytest.raises(LeaseError):
        start(manifest(tmp_path, rows), out, at={"sft": stop})
    outcome = start(manifest(tmp_path, rows[:1]), out)
    assert (outcome.published, outcome.records["bo"].state) == (["ada"], ledger.FAILED)
    assert outcome.records["bo"].problem == "no usable row of the manifest names bo any more"
    seen = status.read(Run(str(out)))
    assert (seen.driver.state, [record.identity_id for record in seen.failed]) == (status.ENDED, ["bo"])
    assert start(manifest(tmp_path, rows), out).published == ["bo"]


@pytest.mark.parametrize("stage", ["photo clips", "sft", "trained clips", "hpo"])
def test_deleting_a_person_during_a_stage_leaves_no_data(tmp_path: Path, stage: str) -> None:
    out = tmp_path / "run"
    marks = set[str]()
    rows = [person("ada"), person("bo")]

    def delete(accounts: Accounts, _: str) -> None:
        accounts.reject("photo", "ada", MagicIDError("1.png is dark", "replace it"))
        accounts.reject("photo", "bo", MagicIDError("2.png is dark", "replace it"))
        accounts.ledger.flush()
        marks.update(sweep.traces_of(accounts.run, "ada"))
        sweep.delete(accounts.run.location, "ada")

    outcome = start(manifest(tmp_path, rows), out, at={f"ada/{stage}": delete})  # running work still finishes
    assert (outcome.published, list(outcome.records)) == (["bo"], ["bo"])
    assert [row.name for row in outcome.rejected] == ["bo"]
    assert scan(str(out), "ada", marks | sweep.traces_of(Run(str(out)), "ada")).found == []
    again = start(manifest(tmp_path, [person("ADA"), rows[1]]), out)
    assert (again.published, again.rejected, list(again.records)) == ([], [], ["bo"])


def test_an_error_that_a_deletion_causes_is_not_reported_as_a_failure(tmp_path, monkeypatch):
    def choose_pairs(job, person):
        sweep.delete(job.run.location, person.id)
        raise StorageError("the person's scores are missing", "try again")

    failed = []
    monkeypatch.setattr(Accounts, "failed", lambda _, name, error: failed.append(name))
    monkeypatch.setattr(method, "choose_pairs", choose_pairs)
    rarely_polling = settings(fleet__manifest_s=60)  # The driver's loop must not notice the deletion first.
    outcome = start(manifest(tmp_path, [person("ada")]), tmp_path / "run", rarely_polling)
    assert (failed, list(outcome.records)) == ([], [])


def test_a_cancelled_identity_stops_until_it_is_retried(tmp_path: Path) -> None:
    out = tmp_path / "run"

    def ask(action: str) -> object:
        def asked(accounts: Accounts, _: str) -> None:
            accounts.ledger.flush()
            commands.send(accounts.run, action, ["ada"])

        return asked

    people = manifest(tmp_path, [person("ada"), person("bo")])
    outcome = start(people, out, at={"sft": ask(commands.CANCEL)})  # type: ignore[dict-item]
    assert (outcome.published, outcome.records["ada"].state) == (["bo"], ledger.CANCELLED)
    assert start(people, out).published == [], "a new start does not bring them back"
    commands.send(Run(str(out)), commands.RETRY, ["ada"])
    assert start(people, out).published == ["ada"]
    at = {"sft": ask(commands.CANCEL), "bo/hpo": ask(commands.RETRY)}
    outcome = start(people, tmp_path / "other", at=at)  # type: ignore[arg-type]
    assert outcome.published == ["bo", "ada"]


def fail(accounts: Accounts, name: str) -> NoReturn:
    """Fail the person's current stage."""
    raise MagicIDError(f"{name} has no face", "give other photos")


def test_a_corrected_row_retries_a_failed_identity_but_not_a_cancelled_one(tmp_path: Path) -> None:
    rows = [person(name) for name in ("ada", "bo", "cy")]

    def cancelled(accounts: Accounts, name: str) -> None:
        accounts.cancelled(name)
        fail(accounts, name)

    at = {
        "bo/check": fail,
        "ada/sft": lambda *_: manifest(tmp_path, [rows[0], person("bo", photos=["y.png"]), rows[2]]),
        "cy/pairs": cancelled,
    }
    outcome = start(manifest(tmp_path, rows), tmp_path / "run", at=at)
    assert (outcome.published, outcome.rejected) == (["ada", "bo"], [])
    assert outcome.records["cy"].state == ledger.CANCELLED


def test_a_corrected_row_resets_the_attempt_counters(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(customize, "uuid", SimpleNamespace(uuid4=lambda: SimpleNamespace(hex="start")))
    rows = [person("ada"), person("bo")]
    left = list[str]()

    def dies(accounts: Accounts, name: str) -> None:
        Attempts(accounts.run, "start", 3).begin(f"PhotoChecker-{name}-photos")
        fail(accounts, name)

    at = {
        "bo/check": dies,
        "ada/sft": lambda *_: manifest(tmp_path, [rows[0], person("bo", photos=["y.png"])]),
        "bo/photo clips": lambda accounts, _: left.extend(storage.list_files(accounts.run.path("attempts"))),
    }
    outcome = start(manifest(tmp_path, rows), tmp_path / "run", at=at)
    counters = [file for file in left if "PhotoChecker" in file]  # The request to pause ada's evaluation may be there.
    assert (outcome.published, counters) == (["ada", "bo"], [])


def test_cancelling_works_while_the_manifest_is_missing(tmp_path: Path) -> None:
    people = manifest(tmp_path, [person("ada"), person("bo")])

    def ask(accounts: Accounts, _: str) -> None:
        os.remove(people)
        accounts.ledger.flush()
        commands.send(accounts.run, commands.CANCEL, ["ada"])

    outcome = start(people, tmp_path / "run", at={"sft": ask})
    assert (outcome.published, outcome.records["ada"].state) == (["bo"], ledger.CANCELLED)


def test_two_deletions_survive_a_storage_error(tmp_path: Path) -> None:
    people = manifest(tmp_path, [person(name) for name in ("ada", "bo", "cy")])

    def delete(accounts: Accounts, _: str) -> None:
        forget = accounts.ledger.forget
        away = [StorageError("the storage is away", "wait")]

        def forgets(name: str) -> None:
            forget(name)
            if away:
                raise away.pop()

        accounts.ledger.forget = forgets  # type: ignore[method-assign]
        for name in ("ada", "bo"):
            sweep.delete(accounts.run.location, name)

    outcome = start(people, tmp_path / "run", at={"sft": delete})
    assert (outcome.published, list(outcome.records)) == (["cy"], ["cy"])


def test_one_failed_identity_does_not_stop_its_wave_and_keeps_its_clips(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    people = manifest(tmp_path, [person("ada"), person("bo")])
    out = tmp_path / "run"
    seen = list[Record]()
    trained_clips = method.clips_for_pairs

    def broken(job: Job, member: WaveMember) -> list[Clip]:
        if member.id == "ada":
            fail(job.accounts, "ada")
        return trained_clips(job, member)

    monkeypatch.setattr(method, "clips_for_pairs", broken)
    outcome = start(people, out)
    assert (outcome.published, outcome.records["ada"].problem) == (["bo"], "ada has no face")
    monkeypatch.undo()
    at = {"ada/photo clips": lambda accounts, name: seen.append(accounts.ledger.records[name])}
    assert start(people, out, at=at).published == ["ada"]
    assert seen[0].done == seen[0].total > 0, "its clips were made at the first start"


@pytest.mark.parametrize("begun", ["check", "done"])
def test_photos_are_compared_by_content_and_not_by_path(tmp_path: Path, begun: str) -> None:
    people = tmp_path / "people"
    out = tmp_path / "run"
    for name in ("ada", "bo"):
        (people / name).mkdir(parents=True)
        for number in "12":
            (people / name / f"{number}.png").write_text(f"{name} {number}")
    if begun == "check":
        with pytest.raises(LeaseError):
            start(str(people), out, at={"photo clips": stop})
    else:
        assert sorted(start(str(people), out).published) == ["ada", "bo"]

    moved = tmp_path / "elsewhere"
    shutil.copytree(people, moved, copy_function=shutil.copyfile)  # changes the paths and modification times
    shutil.rmtree(people)
    (moved / "bo" / "2.png").write_text("bo 3")
    outcome = start(str(moved), out)
    then = "its photos were checked" if begun == "check" else "its adapter was made"
    assert [row.problem for row in outcome.rejected] == [f"bo has changed in the manifest since {then}"]
    assert outcome.published == (["ada"] if begun == "check" else [])
    rows, _ = read_manifest(str(moved))
    assert outcome.records["ada"].photos == stamp(rows[0].photos), "the next start reads none of them"


def test_a_stamp_changes_with_the_photos_but_not_with_their_folder(tmp_path: Path) -> None:
    names = [str(tmp_path / "ada" / f"{number}.png") for number in "12"]
    (tmp_path / "ada").mkdir()
    for name in names:
        Path(name).write_text(name)
    before = stamp(names)
    (tmp_path / "ada").rename(tmp_path / "moved")
    assert stamp(names) != before, "they are gone"
    names = [name.replace("/ada/", "/moved/") for name in names]
    assert stamp(names) == before
    os.utime(names[0], (1, 1))
    assert stamp(names) != before
    assert settings_sha256(ManifestRow("ada", names)) == settings_sha256(ManifestRow("ada", []))
