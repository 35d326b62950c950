"""A finished person keeps only the SFT adapter and their versions, and `magicid prune` does the same for earlier runs.

`start` runs the real driver with stubs, whose trainings each write a checkpoint and an adapter. With `IMPROVING`, a
person gets two HPO rounds. A run that keeps its files has the same weights as one of release 0.9.0.
"""

import itertools
import re
import shutil
import threading
from dataclasses import replace
from pathlib import Path

import pytest

from magicid import adapters, storage
from magicid.adapters import WEIGHTS_NAME, revisions
from magicid.errors import LeaseError, StorageError, TrainingError
from magicid.operations import _training_files
from magicid.runs import _links, commands, ledger
from magicid.runs.directory import Run, clip_uri
from magicid.runs.lease import Lease
from magicid.schema import STATIC_CLIP, TRAINED_CLIP, ScoredClip
from ray_jobs.scheduling.wave_progress import TrainingProgress
from tests.commands import magicid
from tests.ray_jobs.further_versions import by_folder
from tests.ray_jobs.instant import manifest, person, settings, start, stop

IMPROVING = by_folder(hpo=0.5, hpo_2=0.7, published=0.7, hpo_3=0.8)
SFT_ADAPTER = f"sft/{WEIGHTS_NAME}"
SNAPSHOT = "hpo/steps/step-000060.safetensors"
ALL_FILES = {
    SNAPSHOT,
    *(f"{stage}/{WEIGHTS_NAME}" for stage in ("sft", "hpo", "hpo-2")),
    *(f"{stage}/checkpoints/{stage[:3]}-00000001.safetensors" for stage in ("sft", "hpo", "hpo-2")),
}


def run_job(out, at=None, **keys):
    def write_snapshot(accounts, name):
        if not revisions.read(accounts.run, name).published:
            storage.write_bytes(accounts.run.path("training", name, SNAPSHOT), b"a snapshot")

    people = manifest(out.parent, [person("ada", photos=[__file__])])  # Copies of a run need the same photo.
    hooks = {"pairs": write_snapshot, **(at or {})}
    return start(people, out, settings(hpo__rounds=2, **keys), hooks, likeness=IMPROVING)


def weights(out):
    folder = out / "training/ada"
    return {str(file.relative_to(folder)) for file in folder.rglob("*.safetensors")}


def contents(out, *folders):
    return {file: file.read_bytes() for top in folders for file in (out / top).rglob("*") if file.is_file()}


def version(out):
    (published,) = adapters.list_versions(str(out), "ada")
    return published


@pytest.fixture(scope="module")
def finished_runs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("finished")
    run_job(folder / "cleaned")
    run_job(folder / "kept", trainer__keep_files=True)
    return folder


@pytest.fixture
def cleaned(finished_runs, tmp_path):
    return Path(shutil.copytree(finished_runs / "cleaned", tmp_path / "run"))


@pytest.fixture
def kept(finished_runs, tmp_path):
    return Path(shutil.copytree(finished_runs / "kept", tmp_path / "run"))


# ---- the job ------------------------------------------------------------------------------------------------------


def test_a_finished_person_keeps_the_bytes_of_two_adapters(finished_runs):
    cleaned = finished_runs / "cleaned"
    assert weights(cleaned) == {SFT_ADAPTER}
    adapter_size = Path(version(cleaned).weights).stat().st_size
    files = (file for top in ("training", "adapters") for file in (cleaned / top).rglob("*.safetensors"))
    assert sum(file.stat().st_size for file in files) <= 2 * adapter_size
    assert version(cleaned).sha256 == version(finished_runs / "kept").sha256
    assert (cleaned / "training/ada/hpo/candidates.parquet").exists()


def test_the_recipe_can_keep_all_files(kept):
    assert weights(kept) == ALL_FILES
    assert Run(str(kept)).recipe_for("face-world", {}).trainer.keep_files, "also if a later command omits the key"


def test_learning_curves_keep_their_snapshots(tmp_path):
    run_job(tmp_path / "run", evaluation__every=60)
    assert weights(tmp_path / "run") == {SFT_ADAPTER, SNAPSHOT}


def test_a_job_without_the_ledger_repeats_nothing(cleaned):
    before = contents(cleaned, "adapters", "training")
    shutil.rmtree(cleaned / "ledger")
    outcome = run_job(cleaned)
    assert (outcome.trained, outcome.made, outcome.states()) == ([], [], {"ada": "done"})
    assert outcome.records["ada"].adapter == version(cleaned).version
    assert contents(cleaned, "adapters", "training") == before


def test_hpos_adapters_stay_until_the_evaluation_has_ended(tmp_path):
    out = tmp_path / "run"
    with pytest.raises(LeaseError):
        run_job(out, {"evaluation": stop})
    assert weights(out) == {name for name in ALL_FILES if "checkpoints" not in name}
    assert run_job(out).trained == []
    assert weights(out) == {SFT_ADAPTER}
    assert adapters.read_manifest(version(out).location)["metrics"]


def test_a_wave_holds_the_checkpoints_of_one_training_at_a_time(tmp_path, monkeypatch):
    out = tmp_path / "run"
    on_end = TrainingProgress.on_end
    remove_checkpoints = _training_files.remove_checkpoints
    may_remove = threading.Semaphore(0)
    removed = threading.Semaphore(0)
    holders = []
    wave_sizes = []

    def remove_when_allowed(*arguments):
        assert may_remove.acquire(timeout=30), "the polling loop must not wait for the removal"
        remove_checkpoints(*arguments)
        removed.release()

    def count_holders(progress, *arguments):
        wave_sizes.append(len(progress.unfinished()))
        on_end(progress, *arguments)
        holders.append(len({file.parents[2] for file in out.glob("training/*/*/checkpoints/*.safetensors")}))
        may_remove.release()
        assert removed.acquire(timeout=30), "the removal must not wait for the rest of the wave"

    monkeypatch.setattr(_training_files, "remove_checkpoints", remove_when_allowed)
    monkeypatch.setattr(TrainingProgress, "on_end", count_holders)
    start(manifest(tmp_path, [person(name) for name in ("ada", "bruno", "chidi")]), out)
    assert max(wave_sizes) == 3
    assert holders == [1] * 6


class Killed(BaseException):
    """Unlike an error, this passes through the job's handlers."""


@pytest.mark.slow
@pytest.mark.parametrize("removals", range(len(ALL_FILES) - 1))
def test_a_kill_during_the_clean_up_repeats_no_training(finished_runs, tmp_path, monkeypatch, removals):
    out = tmp_path / "run"
    remove = storage.remove
    count = itertools.count()

    def remove_or_die(location):
        if str(location).endswith(".safetensors") and next(count) == removals:
            raise Killed
        remove(location)

    monkeypatch.setattr(storage, "remove", remove_or_die)
    with pytest.raises(Killed):
        run_job(out)
    finished_stages = {f"ada/{file.parent.name}" for file in out.glob("training/ada/*/receipt.json")}
    outcome = run_job(out)
    assert finished_stages
    assert finished_stages.isdisjoint(outcome.trained)
    assert outcome.states() == {"ada": "done"}
    assert weights(out) == {SFT_ADAPTER}
    assert version(out).sha256 == version(finished_runs / "cleaned").sha256


def test_a_failed_removal_fails_no_one(tmp_path, monkeypatch):
    out = tmp_path / "run"
    remove = storage.remove

    def deny_weights(location):
        if str(location).endswith(".safetensors"):
            raise StorageError("access denied", "grant it")
        remove(location)

    monkeypatch.setattr(storage, "remove", deny_weights)
    outcome = run_job(out)
    assert (outcome.states(), outcome.records["ada"].problem) == ({"ada": "done"}, None)
    assert weights(out) == ALL_FILES


def test_a_damaged_version_keeps_its_source(tmp_path):
    out = tmp_path / "run"
    run_job(out, {"evaluation": lambda *_: Path(version(out).weights).write_bytes(b"damaged")})
    assert f"hpo-2/{WEIGHTS_NAME}" in weights(out)


def test_a_damaged_adapter_keeps_its_checkpoints(tmp_path, monkeypatch):
    write = storage.write_bytes

    def damage_sft(location, data):
        sha256 = write(location, data)
        if location.endswith(SFT_ADAPTER):
            write(location, data[:-1])
        return sha256

    monkeypatch.setattr(storage, "write_bytes", damage_sft)
    run_job(tmp_path / "run")
    assert "sft/checkpoints/sft-00000001.safetensors" in weights(tmp_path / "run")


def test_a_job_removes_no_file_of_an_earlier_release(kept):
    shutil.rmtree(kept / "ledger")
    assert run_job(kept).states() == {"ada": "done"}
    commands.put(Run(str(kept)), commands.RETRAIN, "ada")
    assert run_job(kept).trained == ["ada/hpo-3"]
    assert weights(kept) == ALL_FILES, "the continuation has removed only its own"


def test_retraining_rebuilds_removed_latents_but_a_finished_person_needs_none(cleaned):
    latents = list(cleaned.glob("personal/ada/*.safetensors"))
    for file in latents:
        file.unlink()
    shutil.rmtree(cleaned / "ledger")
    assert run_job(cleaned).made == []
    magicid("retrain", cleaned, "ada", "--hpo.beta=100")
    outcome = run_job(cleaned)
    assert (outcome.trained[0], outcome.states()) == ("ada/hpo", {"ada": "done"})
    assert outcome.events[:4] == [STATIC_CLIP, TRAINED_CLIP, TRAINED_CLIP, "hpo"]


def test_a_deleted_further_version_is_not_missed_if_another_remains(cleaned):
    first = version(cleaned)
    commands.put(Run(str(cleaned)), commands.RETRAIN, "ada")
    second = run_job(cleaned).records["ada"].adapter
    adapters.set_alias(str(cleaned), "ada", "prod", first.version)
    shutil.rmtree(cleaned / "adapters/ada" / second)
    shutil.rmtree(cleaned / "ledger")
    outcome = run_job(cleaned)
    assert (outcome.trained, outcome.made, outcome.states()) == ([], [], {"ada": "done"})
    assert version(cleaned) == first


# ---- magicid prune ------------------------------------------------------------------------------------------------


def test_prune_removes_the_listed_bytes_only_with_yes(kept):
    before = contents(kept, "")
    size = sum(len(before[kept / "training/ada" / name]) for name in ALL_FILES - {SFT_ADAPTER})
    assert f"would free {size / 1000:.1f} kB" in magicid("prune", kept)
    assert contents(kept, "") == before
    assert f"freed {size / 1000:.1f} kB" in magicid("prune", kept, "--yes")
    removed = {file for file in before if not file.exists()}
    assert removed == {kept / "training/ada" / name for name in ALL_FILES - {SFT_ADAPTER}}
    assert "nothing to prune" in magicid("prune", kept, "--yes")
    shutil.rmtree(kept / "ledger")
    assert run_job(kept).trained == []


def test_prune_covers_further_experts_pilots_and_interrupted_writes(kept):
    own = kept / "training/ada"
    shutil.copytree(own / "sft/checkpoints", own / "sft/checkpoints-2")
    for variant in ("published", "unfinished"):
        shutil.copytree(own / "hpo", own / "pilot" / variant / "hpo")
    shutil.copy(own / "revision.json", own / "pilot/published")
    (own / "pilot/unfinished/hpo" / WEIGHTS_NAME).unlink()
    partial = [own / "sft/checkpoints/.sft-00000002.safetensors.1f.partial", own / f"hpo/.{WEIGHTS_NAME}.1f.partial"]
    for file in partial:
        file.write_text("unfinished")
    magicid("prune", kept, "--yes")
    unfinished = {f"pilot/unfinished/{name}" for name in (SNAPSHOT, "hpo/checkpoints/hpo-00000001.safetensors")}
    assert weights(kept) == {SFT_ADAPTER, *unfinished}
    assert not any(file.exists() for file in partial)


def test_prune_keeps_the_snapshots_of_learning_curves(tmp_path):
    out = tmp_path / "run"
    run_job(out, evaluation__every=60, trainer__keep_files=True)
    assert weights(out) == ALL_FILES
    magicid("prune", out, "--yes")
    assert weights(out) == {SFT_ADAPTER, SNAPSHOT}


@pytest.mark.parametrize("role", ["standby", "leaving"])
def test_prune_only_reads_a_run_that_a_migration_has_made_inactive(kept, role):
    _links.write(_links.Links(_links.absolute(str(kept)), role, {str(kept.with_name("active")): None}))
    before = contents(kept, "")
    assert "would free" in magicid("prune", kept)
    assert "is not the active run" in magicid("prune", kept, "--yes", code=2)
    assert contents(kept, "") == before


def test_prune_leaves_a_failed_person_alone(tmp_path):
    out = tmp_path / "run"
    fail = {"publish": lambda accounts, name: accounts.failed(name, TrainingError("it broke", "retry"))}
    assert run_job(out, fail, trainer__keep_files=True).states() == {"ada": ledger.FAILED}
    assert "nothing to prune" in magicid("prune", out, "--yes")
    assert weights(out) == ALL_FILES


@pytest.mark.parametrize("damaged", ["version", "sft"])
def test_prune_removes_nothing_whose_replacement_is_damaged(kept, damaged):
    file = Path(version(kept).weights) if damaged == "version" else kept / "training/ada" / SFT_ADAPTER
    file.write_bytes(file.read_bytes()[:-1])
    assert "ada was not pruned" in magicid("prune", kept, "--yes", code=2)
    assert weights(kept) == ALL_FILES


@pytest.mark.parametrize("lacks", ["revision", "personal folder"])
def test_prune_keeps_the_adapters_of_an_early_release(kept, lacks):
    """A job needs them to resume without the revision, and a deletion to find clips outside the person's folder."""
    run = Run(str(kept))
    if lacks == "revision":
        storage.remove(run.path("training/ada/revision.json"))
    else:
        row = run.read_parts("scored/ada", ScoredClip)[0]
        run.append("scored/ada", [replace(row, video_uri=clip_uri(row.clip_id, ".mp4"))], ScoredClip)
    magicid("prune", kept, "--yes")
    assert weights(kept) == {name for name in ALL_FILES if "checkpoints" not in name}


def test_prune_removes_nothing_while_a_job_runs(kept, monkeypatch):
    monkeypatch.setattr(Run, "recipe", lambda _: settings(fleet__lease_s=1))
    lease = Lease.take(Run(str(kept)), 1)
    try:
        assert "would free" in magicid("prune", kept)
        assert "running driver" in magicid("prune", kept, "--yes", code=2)
    finally:
        lease.release()
    assert weights(kept) == ALL_FILES


def test_prune_rejects_a_folder_that_is_no_run(tmp_path):
    assert "is not a run directory" in magicid("prune", tmp_path, "--yes", code=2)
    assert not any(tmp_path.iterdir())


def test_prune_continues_after_a_damaged_person_and_adds_up_the_others(kept):
    people = [person(name, photos=[__file__]) for name in ("ada", "bo", "cy")]
    start(manifest(kept.parent, people), kept, settings(hpo__rounds=2, trainer__keep_files=True), likeness=IMPROVING)
    (kept / "training/ada" / SFT_ADAPTER).write_bytes(b"damaged")
    for name, size in (("bo", 3_000_000), ("cy", 4_500_000)):
        (kept / "training" / name / "sft/checkpoints/sft-00000001.safetensors").write_bytes(bytes(size))
        storage.write_bytes(kept / "training" / name / SNAPSHOT, bytes(size // 3))
    output = magicid("prune", kept, "--yes", code=2)
    assert re.search(r"cy\W+4.5 MB\W+1.5 MB", output)
    assert re.search(r"freed 10\.\d MB", output)
    assert "1 of 3 people were not pruned" in output


@pytest.mark.parametrize("sha256", ["0" * 64, "f" * 64])
def test_any_other_hash_in_a_receipt_keeps_the_checkpoints(kept, sha256):
    storage.write_json(kept / "training/ada/sft/receipt.json", {"sha256": sha256})
    uri = f"training/ada/{SFT_ADAPTER}"
    with pytest.raises(StorageError, match="differs"):
        _training_files.remove_checkpoints(Run(str(kept)), uri, storage.sha256_stream(str(kept / uri)))
    assert "ada was not pruned" in magicid("prune", kept, "--yes", code=2)
    assert weights(kept) == ALL_FILES


def test_prune_finds_a_truncated_adapter_without_a_receipt(kept):
    for receipt in kept.glob("training/ada/sft/*receipt.json"):
        receipt.unlink()
    (kept / "training/ada" / SFT_ADAPTER).write_bytes(b"trunc")
    assert "ada was not pruned" in magicid("prune", kept, "--yes", code=2)
    assert weights(kept) == ALL_FILES


@pytest.mark.parametrize("published", ["0" * 12, "f" * 12])
def test_prune_keeps_hpos_adapters_if_only_another_version_exists(kept, published):
    run = Run(str(kept))
    revisions.write(run, "ada", replace(revisions.read(run, "ada"), published=published))
    magicid("prune", kept, "--yes")
    assert weights(kept) == {name for name in ALL_FILES if "checkpoints" not in name}
