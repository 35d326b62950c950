"""No job trains a finished person again because a file is missing. `start` runs the real driver with stubs."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from magicid import adapters
from magicid.adapters import WEIGHTS_NAME
from magicid.adapters.revisions import Revision
from magicid.errors import LeaseError
from magicid.operations._lost_versions import with_known_version
from magicid.runs import ledger
from magicid.runs.directory import Run
from tests.commands import magicid
from tests.damage import DELETIONS, damage
from tests.ray_jobs.further_versions import by_folder
from tests.ray_jobs.instant import manifest, person, settings, start, stop

IMPROVING = by_folder(sft=0.5, hpo=0.7)


def run_job(out, at=None, likeness=IMPROVING, **keys):
    people = manifest(out.parent, [person("ada", photos=[__file__])])
    return start(people, out, settings(**keys), at, likeness=likeness)


def finish(out, *, rejects=True, **options):
    run_job(out, **options)
    version = adapters.look_up_version(str(out), "ada")
    if rejects:
        magicid("adapters", "reject", out, f"ada@{version.version}", "--reason", "the skin is too light")
    return version


def assert_reported_as_missing(outcome, version):
    assert (outcome.trained, outcome.made, outcome.published) == ([], [], [])
    (report,) = [row for row in outcome.rejected if row.kind == "identity"]
    assert f"ada@{version.version} is missing" in report.problem
    assert "`magicid restore`" in report.action
    assert "`magicid retrain RUN ada`" in report.action


@pytest.fixture
def out(tmp_path):
    return tmp_path / "run"


@pytest.mark.parametrize("way", DELETIONS)
def test_only_retrain_replaces_a_deleted_version(out, way):
    version = finish(out)
    DELETIONS[way](out, version)
    outcome = run_job(out)
    assert_reported_as_missing(outcome, version)
    assert outcome.states() == {"ada": ledger.DONE}
    magicid("retrain", out, "ada")
    outcome = run_job(out)
    assert (outcome.trained, outcome.published) == (["ada/hpo"], ["ada"])


@pytest.mark.parametrize("lost", ["ledger", "training", "ledger training", "ledger training/ada/revision.json"])
@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_person_stays_finished_without_the_ledger_or_the_training_files(out, lost, is_deleted):
    version = finish(out)
    if is_deleted:
        DELETIONS["command"](out, version)
    for path in (out / name for name in lost.split()):
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    outcome = run_job(out)
    assert (outcome.trained, outcome.states()) == ([], {"ada": ledger.DONE})
    assert outcome.records["ada"].adapter == version.version
    assert adapters.served_version(str(out), "ada") is None
    if is_deleted:
        assert_reported_as_missing(outcome, version)


def test_a_restored_run_does_not_repeat_a_retraining_that_lacked_only_its_evaluation(out):
    finish(out, rejects=False)
    magicid("retrain", out, "ada")
    with pytest.raises(LeaseError):
        run_job(out, {"evaluation": stop})
    second = adapters.look_up_version(str(out), "ada@latest")
    shutil.rmtree(second.location)
    shutil.rmtree(out / "training")
    outcome = run_job(out)
    assert (outcome.trained, outcome.states()) == ([], {"ada": ledger.DONE})


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        (Revision(1, first_round=3, published="old"), Revision(2, published="known")),
        (Revision(2, first_round=3), Revision(2, first_round=3, published="known")),
        (Revision(2, first_round=3, published="own"), Revision(2, first_round=3, published="own")),
        (Revision(3, first_round=4), Revision(3, first_round=4)),
    ],
    ids=["outdated", "current", "complete", "newer"],
)
def test_a_missing_published_version_is_filled_in_from_the_ledger(out, stored, expected):
    record = ledger.Record(
        "ada", "default", adapter="known", revision=2, published_revision=2, promoted=stored.promoted
    )
    assert with_known_version(Run(str(out)), settings(), record, stored) == expected


@pytest.mark.parametrize(("revision", "is_known"), [(1, True), (2, True), (3, False)])
def test_without_a_plan_a_published_version_is_recovered_unless_its_revision_is_older(out, revision, is_known):
    finish(out, rejects=False)
    magicid("retrain", out, "ada")
    second = run_job(out).records["ada"]
    run = Run(str(out))
    shutil.rmtree(out / "training")
    record = ledger.Record("ada", "default", revision=revision)
    expected = Revision(2, published=second.adapter, promoted=second.promoted) if is_known else Revision()
    assert with_known_version(run, settings(), record, Revision()) == expected


def test_an_imported_version_does_not_count_as_a_training(out, tmp_path):
    finish(tmp_path / "other", rejects=False)
    shutil.copytree(tmp_path / "other/adapters", out / "adapters")
    with pytest.raises(LeaseError):
        run_job(out, {"photo clips": stop})
    assert run_job(out).trained == ["ada/sft", "ada/hpo"]


@pytest.mark.parametrize("way", DELETIONS)
def test_stored_weights_are_published_again_with_their_rejection(out, way):
    version = finish(out, trainer__keep_files=True)
    before = adapters.read_manifest(version.location)
    DELETIONS[way](out, version)
    outcome = run_job(out)
    assert (outcome.trained, adapters.served_version(str(out), "ada")) == ([], None)
    unstamped = {"created": "", "sequence": 0}
    assert adapters.verify(version.location) | unstamped == before | unstamped


def test_retrain_replaces_a_deleted_version_whose_weights_are_still_stored(out):
    DELETIONS["command"](out, finish(out, trainer__keep_files=True))
    magicid("retrain", out, "ada")
    assert run_job(out).trained == ["ada/hpo"]


def test_a_fallback_is_published_again_from_the_sft_adapter(out):
    worse = {"likeness": by_folder(sft=0.9, hpo=0.2), "repository__trained_clips": 4}
    version = finish(out, rejects=False, **worse)
    reason = adapters.read_manifest(version.location)["sft_fallback"]
    DELETIONS["command"](out, version)
    assert run_job(out, **worse).trained == []
    assert reason
    assert adapters.verify(version.location)["sft_fallback"] == reason


@pytest.mark.parametrize("receipt", ["is stored", "is lost"])
def test_damaged_weights_are_not_published_again(out, receipt):
    version = finish(out, trainer__keep_files=True)
    DELETIONS["command"](out, version)
    damage(out / "training/ada/hpo" / WEIGHTS_NAME)
    if receipt == "is lost":
        (file,) = out.glob("training/ada/hpo/*receipt.json")
        file.unlink()
    assert_reported_as_missing(run_job(out), version)


@pytest.mark.parametrize("lost", ["sft", "choice"])
def test_publishing_again_trains_nothing_and_publishes_no_other_weights(out, lost):
    options = {"trainer__keep_files": True, "sft__preview": True, "repository__trained_clips": 4}
    version = finish(out, **options)
    DELETIONS["command for all versions"](out, version)
    if lost == "sft":
        shutil.rmtree(out / "training/ada/sft")
    else:  # The validation clips now favour the SFT adapter.
        (out / "training/ada/hpo/candidates.parquet").unlink()
        shutil.rmtree(out / "scored/ada")
    outcome = run_job(out, likeness=by_folder(sft=0.9, hpo=0.2), **options)
    assert (outcome.trained, adapters.list_versions(str(out), "ada")) == ([], [])
    assert f"ada@{version.version} is missing" in outcome.records["ada"].problem


def test_a_person_of_an_early_release_is_published_again_but_not_trained(out):
    """Those releases stored no plan, and no `published_revision` in the ledger."""
    version = finish(out, rejects=False, trainer__keep_files=True)
    (out / "training/ada/revision.json").unlink()
    record = replace(ledger.read(Run(str(out)))["ada"], published_revision=0)
    shutil.rmtree(out / "ledger")
    Run(str(out)).write("ledger/snapshot-00000000-00000000.parquet", [record], ledger.Record)
    DELETIONS["command"](out, version)
    sft = Path(shutil.move(out / "training/ada/sft", out.parent))
    assert run_job(out).trained == []
    shutil.move(sft, out / "training/ada")
    assert run_job(out).published == ["ada"]
    assert adapters.list_versions(str(out), "ada") == [version]
