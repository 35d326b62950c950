"""`magicid retrain --rejected` gives rejected people a successor, with other settings or photos.

`start` runs the real driver with stubs. In the run `out`, ada's only version is rejected, and bo's is pending.
"""

import shutil

import pytest

from magicid import adapters, recipe
from magicid.operations import _retraining
from magicid.operations._retraining import Retraining, Work
from magicid.operations.deletion import sweep
from magicid.people import _retrain_requests, enrolment_queue
from magicid.people.privacy import consent
from magicid.runs import commands
from magicid.runs.directory import Run
from magicid.runs.ledger import Record
from tests.commands import magicid
from tests.ray_jobs.further_versions import by_folder, served
from tests.ray_jobs.instant import manifest, person, settings, start
from tests.reviews import decide, require_approval
from tests.serve.endpoint import publish

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def reviewed(tmp_path_factory):
    folder = tmp_path_factory.mktemp("reviewed")
    for name in ("x.png", "y.png"):
        (folder / name).write_text(name)
    run = Run(str(folder / "run"))
    start(manifest(folder, [person("ada"), person("bo", photos=["y.png"])]), folder / "run")
    (folder / "run/recipe.toml").write_text(settings().to_toml())
    decide(run.location, adapters.look_up_version(run.location, "ada"), "rejected")
    return folder


@pytest.fixture
def out(reviewed, tmp_path):
    return shutil.copytree(reviewed, tmp_path, dirs_exist_ok=True) / "run"


def resume(out):
    """Run the job, in which every new adapter validates worse than the published ones."""
    return start(str(out.parent / "people.jsonl"), out, likeness=by_folder(published=0.9, hpo=0.5, hpo_2=0.5))


def requested(out):
    return [command.identity_id for command in commands.pending(Run(str(out)))]


@pytest.mark.parametrize(("key", "trained"), [("hpo.beta", ["ada/hpo"]), ("sft.steps", ["ada/sft", "ada/hpo"])])
def test_an_override_needs_no_manifest_edit_and_stays_in_force(out, key, trained):
    output = magicid("retrain", out, "--rejected", f"--{key}=80")
    assert f"estimated cost: {80 if key == 'sft.steps' else 0} SFT steps, 120 HPO steps" in output
    assert f"magicid adapters approval {out} --require" in output
    outcome = resume(out)
    assert (outcome.trained, outcome.trainings[-1].overrides[key]) == (trained, "80")
    assert outcome.records["ada"].promoted

    again = resume(out)
    assert (again.trained, again.rejected) == ([], [])
    sweep.delete(str(out), "ada")
    assert list(out.rglob("overrides.json")) == []


def test_unchanged_people_are_skipped_unless_they_are_named_without_the_option(out):
    for options in ([], ["--hpo.steps=120"], ["--identities", out.parent / "people.jsonl"]):
        assert "ada: skipped, because nothing changed" in magicid("retrain", out, "--rejected", *options)
    assert requested(out) == []
    assert "nothing changed for ada" in magicid("retrain", out, "ada")
    assert resume(out).records["ada"].adapter == served(out)


@pytest.mark.parametrize(
    ("changes", "advice"),
    [
        ({"hpo.head_colour": 0}, "--hpo.head_colour=80"),
        ({"hpo.head_colour": 80, "hpo.seed": 0}, "--hpo.seed=1"),
        ({"hpo.head_colour": 200, "hpo.seed": 6}, "--hpo.seed=7"),
        ({"hpo.head_colour": 0, "hpo.steps": 0, "sft.seed": 2}, "--sft.seed=3"),
    ],
)
def test_the_advised_setting_follows_from_the_runs_recipe_and_counts_as_a_change(out, changes, advice):
    (out / "recipe.toml").write_text(settings().with_overrides(changes).to_toml())
    assert f"such as {advice} or" in magicid("retrain", out, "--rejected")
    assert "nothing changed" not in magicid("retrain", out, "--rejected", advice)
    assert requested(out) == ["ada"]


def test_new_photos_count_as_a_change_and_need_not_beat_the_rejected_version(out):
    require_approval(str(out))
    (out.parent / "x.png").write_text("another photo")
    output = magicid("retrain", out, "--rejected", "--identities", out.parent / "people.jsonl")
    assert ("1 from the start" in output, "--require" in output) == (True, False)
    record = resume(out).records["ada"]
    assert record.promoted
    assert f"videos use {record.adapter}" in magicid("adapters", "approve", out, "ada")


@pytest.mark.parametrize(
    ("argument", "code"), [("--dry-run", 0), ("bo", 0), ("--lora.rank=2", 2), ("--hpo.colour=1", 2), ("--dryrun", 2)]
)
def test_a_dry_run_another_id_or_a_mistake_stores_nothing(out, argument, code):
    magicid("retrain", out, "--rejected", "--hpo.beta=80", argument, code=code)
    assert (requested(out), list(out.rglob("overrides.json"))) == ([], [])


def test_people_who_cannot_be_retrained_are_named_and_stop_no_one(out):
    run = str(out)
    for adapter in (adapters.look_up_version(run, "bo"), publish(run, "oil", "a")):
        decide(run, adapter, "rejected")
    consent.withdraw(run, "bo")
    output = magicid("retrain", out, "--rejected", "--hpo.beta=80")
    assert ("bo: skipped" in output, "oil: skipped" in output, requested(out)) == (True, True, ["ada"])


def test_an_enrolled_person_is_left_to_the_endpoint_and_gets_the_override(out):
    run = Run(str(out))
    name = enrolment_queue.new_id()
    uploads = out / "uploads" / name
    uploads.mkdir(parents=True)
    (uploads / "0").write_text("a photo")
    row = {"id": name, "owner": "a", "photos": [f"uploads/{name}/0"]}
    enrolment_queue.put(run, row)
    start("", out)
    magicid("adapters", "reject", out, name)
    assert "nothing changed" in magicid("retrain", out, "--rejected", name)
    (uploads / "1").write_text("a further photo")
    assert "1 from the start" in magicid("retrain", out, "--rejected", name, "--hpo.beta=80")
    assert (requested(out), _retrain_requests.list_for_endpoint(run)) == ([], [name])

    enrolment_queue.put(run, row | {"training_revision": 2})
    assert start("", out).trainings[-1].overrides["hpo.beta"] == "80"
    sweep.delete(run.location, name)
    assert _retrain_requests.list_for_endpoint(run) == []


def test_the_estimate_for_gpus_counts_only_the_repeated_stages():
    def hours(work):
        line = _retraining.describe_cost([Retraining(Record("ada", "a"), recipe.load("wan-480p"), work)] * 40)
        return float(line.partition(" H100-hours")[0].split()[-1])

    assert 0 < hours(Work.REUSE_SFT) < hours(Work.CONTINUE) < hours(Work.RESTART)
