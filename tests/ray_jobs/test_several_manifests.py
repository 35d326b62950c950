"""Several teams submit their manifests to one run. tests/head/test_two_teams.py repeats this on a real cluster.

The fake cluster's jobs run nothing. `start` runs the real driver with stubs, and `stop` interrupts it.
"""

import json
import re
import shlex
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyarrow.parquet as pq
import pytest
from ray.job_submission import JobStatus
from typer.testing import CliRunner

from magicid import adapters, storage
from magicid.errors import LeaseError, ManifestError, StorageError
from magicid.operations.deletion import sweep
from magicid.operations.deletion.proof import scan
from magicid.people import sending
from magicid.people.privacy import consent, permission
from magicid.runs import commands, handover, ledger
from magicid.runs.directory import Run
from ray_jobs import submit
from ray_jobs.scheduling.job_turns import take_lease
from tests.lifecycle.driver import weights
from tests.ray_jobs.instant import settings, start, stop
from tests.ray_jobs.job_server import Cluster


@pytest.fixture(autouse=True)
def cluster(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    fake = Cluster()
    monkeypatch.setattr(submit, "connect", lambda address: fake)
    return fake


@pytest.fixture
def out(tmp_path):
    return tmp_path / "run"


@pytest.fixture(params=["uploaded", "shared"])
def folder(request, tmp_path):
    """The manifests' folder. `magicid submit` uploads a manifest whose path is relative."""
    return Path() if request.param == "uploaded" else tmp_path


def write(file, owner, *names, withdrawn=()):
    """Write a manifest with one photo per person. The rows of withdrawn people have none."""
    file = Path(file)
    file.parent.mkdir(parents=True, exist_ok=True)
    rows = [{"id": name, "photos": [f"{name}.png"], "consent": "form-1"} for name in names]
    rows += [{"id": name, "photos": [], "consent_status": "withdrawn"} for name in withdrawn]
    for name in names:
        file.with_name(f"{name}.png").write_text(f"{name} of {owner}")
    file.write_text("".join(json.dumps({**row, "owner": owner}) + "\n" for row in rows))
    return str(file)


def invoke(people, out, *options, exit_code=0):
    result = CliRunner().invoke(submit.app, ["--identities", people, "--out", str(out), *options])
    assert result.exit_code == exit_code, (result.output, result.exception)
    return result.output


@pytest.fixture
def submitted(cluster, out):
    """Submit a manifest, and return the location at which its job reads it."""

    def location(people, *options):
        invoke(people, out, *options)
        words = shlex.split(cluster.list_jobs()[-1].entrypoint)
        return words[words.index("--identities") + 1]

    return location


def interrupt(people, out):
    with pytest.raises(LeaseError):
        start(people, out, at={"check": stop})


def uploaded(out):
    return sorted(photo.parent.name for photo in out.glob("sent/*/*"))


def denied(out):
    return set(permission.read(str(out)).withdrawn)


@pytest.mark.parametrize(
    ("file", "owner"), [("b.jsonl", "b"), ("next-month.jsonl", "a"), ("other/a.jsonl", "a"), ("a.jsonl", "b")]
)
def test_an_upload_keeps_the_rows_and_photos_of_another_manifest(submitted, out, file, owner):
    first = Path(submitted(write("a.jsonl", "a", "ada")))
    rows = first.read_text()
    submitted(write(file, owner, "bo"))
    assert (first.read_text(), uploaded(out)) == (rows, ["ada", "bo"])


@pytest.mark.parametrize(("second_host", "photos"), [("laptop", ["bo"]), ("workstation", ["ada", "bo"])])
def test_the_same_path_replaces_a_manifest_only_on_the_same_host(submitted, out, monkeypatch, second_host, photos):
    for host, name in (("laptop", "ada"), (second_host, "bo")):
        monkeypatch.setattr("socket.gethostname", lambda host=host: host)
        submitted(write("people.jsonl", "a", name))
    assert uploaded(out) == photos


def test_a_manifest_with_some_of_anothers_people_drops_none_of_them(submitted, out):
    submitted(write("all.jsonl", "a", "ada", "bo", "cy"))
    submitted(write("urgent.jsonl", "a", "ada"))
    submitted(write("urgent.jsonl", "a", "bo"))
    assert uploaded(out) == ["ada", "bo", "cy"]


@pytest.mark.parametrize(("file", "options"), [("b.jsonl", []), ("elsewhere/c.jsonl", ["--upload-as", "sent-2.jsonl"])])
def test_a_correction_drops_only_its_own_people(submitted, out, file, options):
    interrupt(submitted(write("a.jsonl", "a", "ada")), out)
    interrupt(submitted(write("b.jsonl", "b", "bo", "cy")), out)
    outcome = start(submitted(write(file, "b", "bo"), *options), out)
    assert outcome.states() == {"ada": "waiting", "bo": "done", "cy": "failed"}
    assert uploaded(out) == ["ada", "bo"]


def test_a_shared_person_does_not_let_a_team_replace_anothers_file_of_the_same_name(submitted, out):
    submitted(write("sales/people.jsonl", "sales", "ada", "chidi"))
    file = Path(write("press/people.jsonl", "press", "ada", "dana"))
    assert "ada belongs to the owner 'sales'" in invoke(str(file), out)
    file.write_text(file.read_text().replace('"press"', '"sales"', 1))
    Path("press/ada.png").write_text("ada of sales")
    submitted(str(file))
    assert uploaded(out) == ["ada", "chidi", "dana"]


def test_omitted_people_are_named_with_the_command_that_removes_their_photos(submitted, out):
    first = submitted(write("january.jsonl", "a", "ada", "chidi"))
    output = invoke(write("february.jsonl", "a", "ada", "dana"), out, "--hpo.beta=3")
    assert "sent.jsonl also lists chidi, whose photos stay" in output
    assert uploaded(out) == ["ada", "chidi", "dana"]

    _, _, *arguments = shlex.split(re.search("remove them with `(.*)`", output)[1])
    assert "--hpo.beta=3" in arguments
    assert CliRunner().invoke(submit.app, arguments).exit_code == 0
    assert uploaded(out) == ["ada", "dana"]
    assert submitted(write("february.jsonl", "a", "ada")) == first
    assert uploaded(out) == ["ada"]


def test_an_upload_replaces_one_whose_people_it_all_lists(submitted):
    assert submitted(write("a.jsonl", "a", "ada")) == submitted(write("elsewhere/b.jsonl", "a", "ada", "bo"))


def test_a_pipeline_needs_only_a_constant_name(submitted, out):
    name = ("--upload-as", "nightly")
    submitted(write("runner-1/monday.jsonl", "a", "ada", "bo"), *name)
    submitted(write("all.jsonl", "a", "ada", "bo", "cy"))
    submitted(write("all.jsonl", "a", "cy"))
    submitted(write("runner-2/tuesday.jsonl", "a", "ada"), *name)
    assert uploaded(out) == ["ada", "cy"]
    assert "only other owners' people" in invoke(write("b.jsonl", "b", "dana"), out, *name, exit_code=submit.ERROR)
    assert "cannot be the name" in invoke("b.jsonl", out, "--upload-as", "../x", exit_code=submit.ERROR)
    assert "sent-nightly.jsonl: 1 rows" in sweep.delete(str(out), "ada")
    assert scan(str(out), "ada", set()).found == []


@pytest.mark.parametrize("row", [{"id": "bo", "photos": ["bo.png"], "priority": "high"}, {"photos": ["bo.png"]}])
def test_a_mistake_in_a_row_does_not_remove_its_photos(submitted, out, row):
    submitted(write("a.jsonl", "a", "ada", "bo"))
    file = Path(write("a.jsonl", "a", "ada"))
    file.write_text(file.read_text() + json.dumps(row) + "\n")
    submitted("a.jsonl")
    assert uploaded(out) == ["ada", "bo"]


def test_one_file_can_be_uploaded_under_two_names(submitted, out):
    submitted(write("people.jsonl", "a", "ada"), "--upload-as", "first")
    submitted(write("people.jsonl", "a", "bo"), "--upload-as", "second")
    assert uploaded(out) == ["ada", "bo"]


@pytest.mark.parametrize("fault", ["one of several rows", "read error", "stricter recipe"])
def test_a_faulty_upload_keeps_the_earlier_photos(out, monkeypatch, fault):
    def send(second_row, **limits):
        rows = [{"id": "ada", "photos": ["1.png"]}, {"id": "ada", "photos": ["2.png"], **second_row}]
        Path("a.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        sending.send("a.jsonl", str(out), settings().identities.model_copy(update=limits))

    def fail(photo):
        raise StorageError(f"cannot read {photo}", "check the disk")

    Run(str(out)).open(settings(identities__require_consent=False), "base")
    for name in ("1.png", "2.png"):
        Path(name).write_text(name)
    send({}, require_consent=False)
    if fault == "read error":
        monkeypatch.setattr(sending.photo_files, "read_bytes", fail)
    send({"priority": "high"} if fault == "one of several rows" else {}, require_consent=fault == "stricter recipe")
    assert uploaded(out) == ["ada", "ada"]


def test_an_earlier_versions_upload_and_records_stay_with_their_manifest(submitted, out):
    interrupt(submitted(write("a.jsonl", "a", "ada", "cy")), out)
    (out / "sent-origins.json").unlink()
    (snapshot,) = out.glob("ledger/*")
    pq.write_table(pq.read_table(snapshot).drop_columns("manifest"), snapshot)
    assert start(submitted(write("b.jsonl", "b", "bo")), out).states()["cy"] == "waiting"
    assert start(submitted(write("a.jsonl", "a", "ada"), "--upload-as", "sent.jsonl"), out).states()["cy"] == "failed"
    assert uploaded(out) == ["ada", "bo"]


def test_a_restored_run_without_uploads_still_keeps_the_manifests_apart(submitted, out):
    interrupt(first := submitted(write("a.jsonl", "a", "ada")), out)
    for entry in out.glob("sent*"):
        storage.remove(entry)
    assert start(submitted(write("b.jsonl", "b", "bo")), out).states()["ada"] == "waiting"
    assert submitted("a.jsonl") == first


def test_a_job_leaves_other_manifests_people_and_retries_to_their_job(submitted, out, folder):
    interrupt(first := submitted(write(folder / "a.jsonl", "a", "ada", "cy")), out)
    for action in (commands.CANCEL, commands.RETRY):
        commands.put(Run(str(out)), action, "cy")
    outcome = start(submitted(write(folder / "b.jsonl", "a", "bo")), out)
    assert (outcome.states(), outcome.rejected) == ({"ada": "waiting", "bo": "done", "cy": "cancelled"}, [])
    assert sorted(start(first, out).published) == ["ada", "cy"]


@pytest.mark.parametrize(("name", "exit_code", "photos"), [("bo", 0, ["ada", "bo"]), ("ada", submit.ERROR, ["ada"])])
def test_a_submission_during_an_upload_loses_no_photos(out, monkeypatch, name, exit_code, photos):
    lock = sending.hold_rewrite_lock

    def overtake(run):
        monkeypatch.setattr(sending, "hold_rewrite_lock", lock)
        sending.send(write("b/b.jsonl", "b", name), run.location, settings().identities)
        return lock(run)

    monkeypatch.setattr(sending, "hold_rewrite_lock", overtake)
    invoke(write("a.jsonl", "a", "ada"), out, exit_code=exit_code)
    assert uploaded(out) == photos
    assert next(out.glob(f"sent/{name}/*")).read_text() == f"{name} of b"


def test_a_deletion_reaches_every_uploaded_manifest(submitted, out):
    submitted(write("a.jsonl", "a", "ada"))
    submitted(write("bo.jsonl", "b", "bo", "cy"))
    assert "sent-2.jsonl: 1 rows" in sweep.delete(str(out), "bo")
    assert scan(str(out), "bo", set()).found == []


def test_each_manifest_gets_its_own_job_and_exit_code(cluster, out, folder):
    invoke(first := write(folder / "a.jsonl", "a", "ada"), out)
    (running,) = cluster.list_jobs()
    running.status = JobStatus.RUNNING
    cluster.exit_code = 4
    assert "your people follow" in invoke(write(folder / "b.jsonl", "b", "bo"), out, "--strict", exit_code=4)
    assert f"{running.submission_id} is running already" in invoke(first, out, "--no-wait")
    assert len(cluster.jobs) == 2


def test_the_rows_of_other_owners_ids_are_named_and_skipped(submitted, out, folder):
    interrupt(submitted(write(folder / "a.jsonl", "a", "ada")), out)
    submitted(write("queued.jsonl", "a", "cy"))
    adapters.publish(str(out), "ink", weights("ink"), adapters.AdapterManifest("base", "", 1, 1.0, owner="a"))
    people = write(folder / "b" / "b.jsonl", "b", "bo", "ADA", "cy", "ink")
    output = invoke(people, out, "--strict", exit_code=4).lower()
    assert all(f"{name} belongs to the owner 'a'" in output for name in ("ada", "cy", "ink"))
    assert start(submitted(people), out).published == ["bo"]
    assert not [
        photo for photo in out.glob("sent/*/*") if photo.read_text().endswith("of b") and "bo" not in photo.name
    ]


def test_a_changed_owner_keeps_only_that_row_from_training(submitted, out, folder):
    start(submitted(write(folder / "a.jsonl", "a", "ada")), out)
    photos = uploaded(out)
    outcome = start(submitted(write(folder / "a.jsonl", "renamed", "ada", "bo")), out)
    assert (outcome.published, outcome.records["ada"].owner) == (["bo"], "a")
    assert set(photos) <= set(uploaded(out))


def test_a_submission_that_cannot_apply_a_withdrawal_applies_the_rest_and_fails(cluster, submitted, out, folder):
    submitted(write("a.jsonl", "a", "ada"))
    people = write(folder / "b.jsonl", "b", "cy", withdrawn=["ada", "bo"])
    assert f"magicid identities withdraw ada --run {out}" in invoke(people, out, "--no-wait", exit_code=submit.ERROR)
    assert (denied(out), len(cluster.jobs)) == ({"bo"}, 2)
    assert "ada" in uploaded(out)
    with pytest.raises(ManifestError, match="withdrawal of ada was not recorded"):
        sending.send(people, str(out), settings().identities)
    consent.withdraw(str(out), "ada")
    invoke(people, out)


@pytest.mark.parametrize("is_trained", [False, True])
def test_a_withdrawal_with_the_persons_photo_applies_under_another_owner_and_file(submitted, out, folder, is_trained):
    first = submitted(write((folder if is_trained else Path()) / "january.jsonl", "a", "ada"))
    if is_trained:
        start(first, out)
    row = {"id": "ada", "owner": "renamed", "photos": ["ada.png"], "consent_status": "withdrawn"}
    (folder / "february.jsonl").write_text(json.dumps(row))
    outcome = start(submitted(str(folder / "february.jsonl")), out)
    assert (denied(out), outcome.records["ada"].owner) == ({"ada"}, "a")


def test_a_withdrawal_without_an_owner_applies(submitted, out, folder):
    interrupt(submitted(write(folder / "a.jsonl", "a", "ada")), out)
    outcome = start(submitted(write(folder / "withdrawals.jsonl", None, withdrawn=["ada"])), out)
    assert (denied(out), uploaded(out), outcome.records["ada"].owner) == ({"ada"}, [], "a")


def test_a_manifest_may_correct_an_owner_until_the_training_starts(submitted, out, folder):
    interrupt(submitted(write(folder / "a.jsonl", "typo", "ada")), out)
    assert start(submitted(write(folder / "a.jsonl", "a", "ada")), out).records["ada"].owner == "a"
    invoke(write(folder / "a.jsonl", "b", "ada"), out, exit_code=submit.ERROR)


@pytest.mark.parametrize("withdrawn", ["cy", "enrolled-0123456789abcdef"])
def test_a_job_that_skips_a_withdrawal_trains_the_others_and_fails(out, withdrawn):
    interrupt(write("a.jsonl", "a", "ada", "cy"), out)
    with pytest.raises(ManifestError, match=f"magicid identities withdraw {withdrawn} --run"):
        start(write("b.jsonl", "b", "ada", "bo", withdrawn=[withdrawn]), out)
    states = {name: record.state for name, record in ledger.read(Run(str(out))).items()}
    assert (states, denied(out)) == ({"ada": "waiting", "bo": "done", "cy": "waiting"}, set())


@pytest.mark.process_timing
def test_a_job_waits_only_for_another_manifests_job_and_records_withdrawals_meanwhile(out, monkeypatch):
    monkeypatch.setattr(handover, "POLL_S", 0)
    run = Run(str(out))
    recipe = settings(fleet__lease_s=2)
    first = take_lease(run, recipe, write("a.jsonl", "a", "ada"), "job-a", print)
    with pytest.raises(LeaseError):
        take_lease(run, recipe, "a.jsonl", "", print)
    messages = []

    def report(text):
        messages.append(text)
        if "keeps waiting" in text:  # The manifest was unreadable until now.
            write("b.jsonl", "b", withdrawn=["bo"])

    with ThreadPoolExecutor(1) as thread:
        second = thread.submit(take_lease, run, recipe, "b.jsonl", "job-b", report)
        deadline = time.monotonic() + 30
        while not denied(out) and time.monotonic() < deadline:
            time.sleep(0.1)
        while_held = (denied(out), second.done())
        first.release()
    second.result().release()
    assert while_held == ({"bo"}, False)
    assert sum("job-a is training other people" in text for text in messages) == 1


def test_another_recipe_is_rejected_with_the_column_that_overrides_it(out):
    Run(str(out)).open(settings(), "base")
    output = invoke(write("b.jsonl", "b", "bo"), out, "--hpo.beta=3", exit_code=submit.ERROR)
    assert "one run per video model" in output
    assert "recipe.hpo.beta" in output


def test_a_moved_run_recognises_its_manifests(submitted, out, folder):
    interrupt(submitted(write(folder / "a.jsonl", "a", "ada", "cy")), out)
    people = submitted(write(folder / "a.jsonl", "a", "ada"))
    moved = out.parent / "disk" / "moved"
    moved.parent.mkdir()
    out.rename(moved)
    assert start(people.replace(str(out), str(moved)), moved).states() == {"ada": "done", "cy": "failed"}
