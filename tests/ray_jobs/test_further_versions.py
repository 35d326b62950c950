"""Tests further training rounds, and further adapter versions from new photos or continued training.

A person gets 60 steps of fine-tuning (`sft`), and then rounds of 120 steps of preference optimisation (`hpo`, `hpo-2`
and so on). A higher `training_revision` requests a further version, which is "held" instead of served if it is worse.

`start` runs the real driver with stubs. `at` maps stages to callbacks, and `stop` interrupts the job with a LeaseError.
`by_folder` sets the clips' face similarity by the training that made their adapter, or by `published` for a published
version; all others get 0.3. `served` returns ada's served version.
"""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from typer.testing import CliRunner

from magicid import adapters, storage
from magicid.cli import app
from magicid.errors import IdentityError, LeaseError
from magicid.operations.deletion import sweep
from magicid.people import enrolment_queue
from magicid.people.privacy import blocks
from magicid.runs import commands, ledger
from magicid.runs.directory import Run, clip_file, clip_uri
from magicid.schema import MetricRow, ScoredClip
from magicid.utils.outcomes import TrainResult
from ray_jobs import customize
from tests.ray_jobs import instant
from tests.ray_jobs.further_versions import by_folder, served
from tests.ray_jobs.instant import manifest, person, settings, start, stop
from tests.reviews import decide, require_approval

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def first_version(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with two photos, a manifest, and a run in which ada has one finished version, made from x.png."""
    folder = tmp_path_factory.mktemp("first-version")
    for name in ("x.png", "y.png"):
        (folder / name).write_text(name)
    start(manifest(folder, [person("ada")]), folder / "run", likeness=by_folder(hpo=0.5))
    return folder


@pytest.fixture
def out(first_version: Path, tmp_path: Path) -> Path:
    """Copy `first_version` to `tmp_path`, and return the run's folder."""
    return shutil.copytree(first_version, tmp_path, dirs_exist_ok=True) / "run"


# ---- rounds -------------------------------------------------------------------------------------------------------


def test_only_people_below_the_target_get_further_rounds_and_the_others_are_published_first(tmp_path: Path) -> None:
    def likeness(clip) -> float:
        return 0.8 if clip.identity_id == "bo" else by_folder(hpo=0.4, hpo_2=0.5, hpo_3=0.55)(clip)

    people = manifest(tmp_path, [person("ada"), person("bo")])
    out = tmp_path / "run"
    outcome = start(people, out, settings(hpo__rounds=3, hpo__target_likeness=0.7), likeness=likeness)
    assert sorted(outcome.trained) == ["ada/hpo", "ada/hpo-2", "ada/hpo-3", "ada/sft", "bo/hpo", "bo/sft"]
    assert outcome.published == ["bo", "ada"]
    assert outcome.events.index("publish") < outcome.events.index("hpo-2")
    references = [task.reference_uri.split("/")[2] for task in outcome.trainings[2:] if task.identity_id == "ada"]
    assert references == ["sft", "hpo", "hpo-2"]
    assert adapters.read_manifest(adapters.look_up_version(str(out), "ada").location)["steps"] == 60 + 3 * 120


def test_a_round_that_makes_the_adapter_worse_is_discarded_also_after_a_restart(tmp_path: Path) -> None:
    people = manifest(tmp_path, [person("ada")])
    out = tmp_path / "run"
    arguments = {"run_recipe": settings(hpo__rounds=3), "likeness": by_folder(hpo=0.5, hpo_2=0.35)}
    with pytest.raises(LeaseError):
        start(people, out, at={"publish": stop}, **arguments)
    first_round = storage.read_bytes(str(out / "training/ada/hpo" / adapters.WEIGHTS_NAME))
    assert start(people, out, **arguments).trained == []
    assert [ref.sha256 for ref in adapters.list_versions(str(out), "ada")] == [storage.sha256_bytes(first_round)]
    assert not (out / "training/ada/hpo-3").exists()


# ---- further versions ---------------------------------------------------------------------------------------------


def test_retrain_continues_the_served_version_and_can_be_rolled_back(out: Path, tmp_path: Path) -> None:
    first = served(out)
    during = []
    assert CliRunner().invoke(app, ["retrain", str(out), "ada"]).exit_code == 0
    at = {"hpo": lambda *_: during.append(served(out))}
    outcome = start(str(tmp_path / "people.jsonl"), out, at=at, likeness=by_folder(published=0.5, hpo_2=0.6))

    (training,) = outcome.trainings
    assert (training.folder, training.reference_uri.split("/")[:3]) == ("hpo-2", ["adapters", "ada", first])
    record = outcome.records["ada"]
    assert (record.state, record.revision, record.published_revision, record.promoted) == (ledger.DONE, 2, 2, True)
    assert (during, outcome.rejected) == ([first], [])
    assert served(out) == record.adapter != first
    assert [row.face_sim for row in Run(str(out)).read_parts("evaluation/ada", MetricRow) if row.method == "hpo"] == [
        0.6
    ]

    adapters.rollback(str(out), "ada", "prod")
    assert start(str(tmp_path / "people.jsonl"), out).events == []
    assert served(out) == first


def test_the_approved_version_is_served_during_and_after_a_retraining(out: Path, tmp_path: Path) -> None:
    first = served(out)
    during = []
    require_approval(str(out))
    decide(str(out), adapters.look_up_version(str(out), "ada"), "approved")
    commands.send(Run(str(out)), commands.RETRAIN, ["ada"])
    at = {stage: lambda *_: during.append(served(out)) for stage in ("hpo", "evaluation")}
    start(str(tmp_path / "people.jsonl"), out, at=at, likeness=by_folder(published=0.5, hpo_2=0.6))
    assert [*during, served(out)] == [first] * 3
    assert CliRunner().invoke(app, ["adapters", "approve", str(out), "ada"]).exit_code == 0
    assert served(out) == adapters.look_up_version(str(out), "ada").version != first


def test_a_job_succeeds_while_its_versions_await_approval(out: Path, tmp_path: Path) -> None:
    def result():
        results = []
        start(str(tmp_path / "people.jsonl"), out, drive=lambda driver: results.append(customize._drive(driver)))
        return results[0]

    ada = adapters.look_up_version(str(out), "ada")
    require_approval(str(out))
    assert result() == TrainResult({"ada": ada.location}, {})
    decide(str(out), ada, "rejected")
    assert result() == TrainResult({}, {"ada": f"a reviewer has rejected its version {ada.version}"})


def test_a_rejected_person_can_be_retrained_but_a_blocked_one_cannot(out: Path, tmp_path: Path) -> None:
    rejected = adapters.look_up_version(str(out), "ada")
    decide(str(out), rejected, "rejected")
    assert CliRunner().invoke(app, ["retrain", str(out), "ada"]).exit_code == 0
    start(str(tmp_path / "people.jsonl"), out, likeness=by_folder(published=0.5, hpo_2=0.6))
    assert served(out) != rejected.version
    blocks.block(str(out), "ada")
    refusal = CliRunner().invoke(app, ["retrain", str(out), "ada"])
    assert (refusal.exit_code, "has blocked ada" in refusal.output) == (2, True)


@pytest.mark.parametrize("photos", [["x.png"], ["x.png", "y.png"]], ids=["continued", "restarted"])
def test_a_version_that_validates_worse_is_kept_but_not_promoted(out: Path, tmp_path: Path, photos: list[str]) -> None:
    first = served(out)
    people = manifest(tmp_path, [person("ada", photos=photos, training_revision=2)])
    outcome = start(people, out, likeness=by_folder(published=0.5, hpo=0.4, hpo_2=0.4))
    record = outcome.records["ada"]
    assert (record.state, record.promoted) == (ledger.DONE, False)
    assert served(out) == adapters.look_up_version(str(out), "ada").version == first
    assert adapters.read_manifest(adapters.look_up_version(str(out), "ada@latest").location)["release"] == "held"
    assert f"version {record.adapter} is kept but not served" in outcome.rejected[0].problem

    adapters.delete(str(out), "ada", record.adapter)
    assert start(people, out).events == [], "a held version may be deleted"


def suffixes_of_shared_clips(out: Path) -> list[str]:
    return [path.suffix for path in out.glob("clips/*/*")]


@pytest.mark.parametrize("interrupted", [None, "check", "photo clips", "hpo", "publish", "evaluation"])
def test_new_photos_restart_the_training_and_replace_what_the_old_ones_left(
    out: Path, tmp_path: Path, interrupted: str | None
) -> None:
    first = served(out)
    old_clips = Run(str(out)).read_parts("scored/ada", ScoredClip)
    for clip in old_clips:
        storage.write_bytes(str(out / clip_uri(clip.clip_id, ".mp4")), b"pixels")
    (tmp_path / "x.png").write_text("another photo under the same name")
    commands.send(Run(str(out)), commands.RETRAIN, ["ada"])
    people = str(tmp_path / "people.jsonl")
    likeness = by_folder(published=0.5, hpo=0.7)
    if interrupted:
        with pytest.raises(LeaseError):
            start(people, out, at={interrupted: stop}, likeness=likeness)
    outcome = start(people, out, likeness=likeness)

    assert (outcome.states(), outcome.rejected) == ({"ada": ledger.DONE}, [])
    assert [ref.version for ref in adapters.list_versions(str(out), "ada")] == [first, served(out)]
    assert sorted(path.name for path in (out / "training/ada").iterdir()) == ["hpo", "revision.json", "sft"]
    assert suffixes_of_shared_clips(out) == [".safetensors"] * 4, "only the base model's latents stay"
    assert adapters.rollback(str(out), "ada", "prod").version == first


def test_rejected_new_photos_lose_nothing(out: Path, tmp_path: Path) -> None:
    first = served(out)
    before = sorted(out.glob("*/ada/**/*.parquet"))
    people = manifest(tmp_path, [person("ada", photos=["y.png"], training_revision=2)])
    outcome = start(people, out, rejected_photos=IdentityError("y.png shows no face", "replace it"))
    assert (outcome.states(), served(out)) == ({"ada": ledger.FAILED}, first)
    assert sorted(out.glob("*/ada/**/*.parquet")) == before
    assert start(manifest(tmp_path, [person("ada", training_revision=2)]), out).trained == ["ada/hpo-2"]


def test_a_revision_that_arrives_during_training_starts_afterwards(tmp_path: Path) -> None:
    at = {"sft": lambda *_: manifest(tmp_path, [person("ada", photos=["y.png"], training_revision=2)])}
    outcome = start(manifest(tmp_path, [person("ada")]), tmp_path / "run", at=at)
    assert (outcome.published, outcome.records["ada"].published_revision, outcome.rejected) == (["ada", "ada"], 2, [])


def test_retraining_an_unfinished_revision_finishes_it(out: Path, tmp_path: Path) -> None:
    people = manifest(tmp_path, [person("ada", photos=["y.png"], training_revision=2)])
    cancel = {"pairs": lambda *_: commands.send(Run(str(out)), commands.CANCEL, ["ada"])}
    cancel["sft"] = lambda accounts, _: accounts.ledger.flush()
    assert start(people, out, at=cancel).states() == {"ada": ledger.CANCELLED}
    assert start(manifest(tmp_path, [person("ada", photos=["y.png"], training_revision=3)]), out).trained == ["ada/hpo"]


def retrain(out: Path, revision: int, **arguments):
    return start(manifest(out.parent, [person("ada", training_revision=revision)]), out, **arguments)


def test_small_losses_of_several_rounds_add_up_against_the_served_version(tmp_path: Path) -> None:
    out = tmp_path / "run"
    two_rounds = settings(hpo__rounds=2, hpo__target_likeness=0.55)
    retrain(out, 1, run_recipe=two_rounds, likeness=by_folder(hpo=0.56))
    first = served(out)
    outcome = retrain(out, 2, run_recipe=two_rounds, likeness=by_folder(published=0.56, hpo_2=0.52, hpo_3=0.48))
    assert (outcome.trained, outcome.records["ada"].promoted, served(out)) == (["ada/hpo-2", "ada/hpo-3"], False, first)


def test_a_request_that_waits_for_the_last_wave_is_applied_before_the_job_ends(tmp_path: Path) -> None:
    def fail_and_retrain(accounts, name: str) -> None:
        accounts.failed(name, IdentityError("a stage failed", "retrain"))
        accounts.ledger.flush()
        commands.send(accounts.run, commands.RETRAIN, [name])

    outcome = retrain(tmp_path / "run", 1, run_recipe=settings(fleet__manifest_s=600), at={"hpo": fail_and_retrain})
    assert (outcome.states(), outcome.records["ada"].revision) == ({"ada": ledger.DONE}, 2)


def test_a_version_is_compared_with_the_one_that_a_rollback_has_restored_meanwhile(out: Path) -> None:
    first = served(out)
    retrain(out, 2)
    at = {"hpo": lambda *_: adapters.rollback(str(out), "ada", "prod")}
    outcome = retrain(out, 3, at=at, likeness=lambda clip: 0.9 if first in (clip.adapter_uri or "") else 0.5)
    assert (served(out), outcome.records["ada"].promoted) == (first, False)


@pytest.mark.parametrize("interrupted", [False, True])
def test_a_version_that_was_rolled_back_and_deleted_is_not_used_again(out: Path, interrupted: bool) -> None:
    first = served(out)
    second = retrain(out, 2).records["ada"].adapter
    if interrupted:
        with pytest.raises(LeaseError):
            retrain(out, 3, at={"validation clips": stop})
    adapters.rollback(str(out), "ada", "prod")
    adapters.delete(str(out), "ada", second)
    (training,) = retrain(out, 4).trainings
    assert first in training.reference_uri
    assert second not in [ref.version for ref in adapters.list_versions(str(out), "ada")]


def test_a_restart_during_the_evaluation_does_not_undo_a_rollback(out: Path) -> None:
    first = served(out)
    with pytest.raises(LeaseError):
        retrain(out, 2, at={"evaluation": stop})
    adapters.rollback(str(out), "ada", "prod")
    assert (retrain(out, 2).states(), served(out)) == ({"ada": ledger.DONE}, first)


def test_a_further_version_cannot_change_the_owner(out: Path, tmp_path: Path) -> None:
    outcome = start(manifest(tmp_path, [person("ada", "other", training_revision=2)]), out)
    assert (outcome.trained, outcome.records["ada"].owner, outcome.states()) == ([], "a", {"ada": ledger.DONE})
    assert [row.name for row in outcome.rejected if "owner" in row.problem + row.action] == ["ada"]


def test_deletion_finds_the_clips_of_every_round_and_version(out: Path, tmp_path: Path) -> None:
    replaced = [row.clip_id for row in Run(str(out)).read_parts("evaluation/ada", MetricRow) if row.method != "base"]
    outcome = start(manifest(tmp_path, [person("ada", training_revision=2)]), out)
    base = {row.clip_id for row in Run(str(out)).read_parts("evaluation/ada", MetricRow) if row.method == "base"}
    for clip_id in {*replaced, *outcome.made} - base:
        storage.write_bytes(str(out / clip_uri(clip_id, ".mp4")), b"pixels")
    for folder in ("scored", "evaluation"):  # as if the workers had died before they recorded their clips
        storage.remove(str(out / folder / "ada"))
    sweep.delete(str(out), "ada")
    assert suffixes_of_shared_clips(out) == [".safetensors"] * 4, "only the base model's latents stay"


@pytest.mark.parametrize("command", ["retrain", "retry"])
def test_only_the_endpoint_queues_a_person_who_was_enrolled_over_http(out: Path, command: str) -> None:
    result = CliRunner().invoke(app, [command, str(out), enrolment_queue.new_id()])
    assert result.exit_code != 0
    assert "was enrolled over HTTP" in result.output


@pytest.mark.parametrize(
    "path_of", [clip_file, lambda clip, suffix: clip_uri(clip.clip_id, suffix)], ids=["new", "old"]
)
def test_deletion_finds_the_clips_of_an_earlier_class_word(tmp_path: Path, monkeypatch, path_of) -> None:
    run = Run(str(tmp_path / "run"))
    keep = instant.keep
    videos = set()

    def keep_with_videos(run: Run, clips):
        for uri in (path_of(clip, ".mp4") for clip in clips if clip.method != "base"):
            storage.write_bytes(run.path(uri), b"pixels")
            videos.add(uri)
        return keep(run, clips)

    monkeypatch.setattr(instant, "keep", keep_with_videos)
    for revision, class_word in enumerate(("person", "person", "woman"), 1):
        row = person("ada", class_word=class_word, training_revision=revision)
        assert start(manifest(tmp_path, [row]), Path(run.location)).published == ["ada"]
    assert any(map(run.has, videos))
    sweep.delete(run.location, "ada")
    assert list(filter(run.has, videos)) == []


@pytest.mark.parametrize(("content", "trained"), [("a photo", ["ada/sft", "ada/hpo"]), ("", ["ada/hpo-2"])])
def test_a_photo_that_replaces_an_unreadable_one_is_trained_on(tmp_path: Path, content: str, trained) -> None:
    (tmp_path / "x.png").write_text("the first photo")
    people = manifest(tmp_path, [person("ada", photos=["x.png", "missing.png"])])
    out = tmp_path / "run"
    start(people, out)
    (tmp_path / "missing.png").write_text(content)
    commands.send(Run(str(out)), commands.RETRAIN, ["ada"])
    assert start(people, out).trained == trained
