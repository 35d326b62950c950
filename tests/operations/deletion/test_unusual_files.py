"""A deletion and its proof (`scan`) handle large, damaged and vanishing files, and writers that do not stop."""

import json
from contextlib import nullcontext
from pathlib import Path
from unittest import mock

import pytest

from magicid import recipe, storage
from magicid.adapters import WEIGHTS_NAME
from magicid.errors import StorageError
from magicid.operations.deletion import sweep
from magicid.operations.deletion.proof import scan
from magicid.runs import deletions, tombstones
from magicid.runs._deletion_notes import destinations_with_old_versions, note_old_versions
from magicid.runs.directory import Run, clip_uri, identity_uri
from magicid.schema import Identity, ScoredClip
from tests.serve.failing_storage import refuse_removal

MARK = "0123456789abcdef" * 2  # the id of one of ada's clips


@pytest.fixture
def run(tmp_path):
    return Run(str(tmp_path))


def write(run, files):
    for name, content in files.items():
        storage.write_bytes(run.path(name), content if isinstance(content, bytes) else content.encode())


def safetensors(header, length=0, tensor_bytes=0):
    """Return a file whose header ends with its closing brace, and is padded in front to this length."""
    return max(length, len(encoded := json.dumps(header).encode())).to_bytes(8, "little") + (
        encoded.rjust(length) + b"\xff" * tensor_bytes
    )


@pytest.mark.parametrize("length", [127, 128, 2**16 - 8, 2**16 - 7, 2**16 + 11, 2**17])
@pytest.mark.parametrize("tensor_bytes", [0, 3])
def test_the_proof_reads_a_whole_header_of_any_length(run, length, tensor_bytes):
    files = {
        "of-json.safetensors": {"__metadata__": {"first": "{", "people": json.dumps({"identity_id": "ada"})}},
        "of-text.safetensors": {"__metadata__": {"clip": f"made from {MARK}"}},
        "of-another.safetensors": {"__metadata__": {"people": json.dumps({"identity_id": "bo"})}},
    }
    write(run, {name: safetensors(header, length, tensor_bytes) for name, header in files.items()})
    write(run, {"short.safetensors": safetensors({}, length)[: -1 - tensor_bytes]})
    proof = scan(run.location, "ada", {MARK})
    assert dict(proof.found) == {
        "of-json.safetensors": "its content",
        "of-text.safetensors": "its content",
        "short.safetensors": "it cannot be read: not a whole safetensors file",
    }
    assert proof.scanned == {"safetensors headers": 3}


@pytest.mark.parametrize(
    ("name", "content", "method", "is_found"),
    [
        ("recipe.toml", 'name = "ada"', "read", False),
        ("recipe.toml", f'name = "{MARK}"', "read", True),
        ("migration.json", '{"location": "/runs/ada/run"}', "names alone", False),
        ("taken-down/videos/1.json", '{"tenant": "a/ada"}', "names alone", False),
        ("notes.txt", "adam and nada", "texts", False),
        ("notes.txt", f"see {MARK}", "texts", True),
        ("notes.jsonl", '{"id": "bo"}\n\n{"id": "ADA"}\n', "JSON", True),
        ("notes.jsonl", '{"colour": "ada", "count": 7}\n[]\n', "JSON", False),
        ("notes.json", '{"problem": "the face of ada is small"}', "JSON", True),
        ("notes.json", '{"files": ["a", "see photos/ada/1.png"]}', "JSON", True),
        ("notes.json", '["bo", {"ada": 1}]', "JSON", True),
        ("sent.jsonl", '{"id": "bo", "photos": ["ada/1.png"]}', "JSON", False),
        ("migrated.jsonl", '{"id": "bo", "photos": ["ada/1.png"]}', "JSON", False),
        ("consent/1-a.jsonl", '{"identity_id": "bo", "consent": "forms/ada/1.pdf"}', "JSON", False),
        ("commands/1.json", '{"identity_id": "bo", "ada": 1}', "JSON", False),
        ("commands/1.json", '{"identity_id": "bo", "source": "photos/ada/1.png"}', "JSON", True),
        ("picture.png", "ada", "names alone", False),
        ("identities/bo/notes/ada/1.bin", "", "names alone", False),
        ("identities/ada/notes/bo/1.bin", "", "names alone", True),
        ("ledger/ada/1.bin", "", "names alone", True),
        ("ledger/notes/more/ada.bin", "", "names alone", True),
        (f"other/{MARK}.bin", "", "names alone", True),
    ],
)
def test_the_proof_searches_each_kind_of_file_in_its_own_way(run, name, content, method, is_found):
    write(run, {name: content})
    proof = scan(run.location, "ada", {MARK})
    assert (proof.scanned, [file for file, _ in proof.found]) == ({method: 1}, [name] * is_found)


@pytest.mark.parametrize("has_vanished", [False, True])
def test_the_proof_reports_an_unreadable_file_unless_it_has_vanished(run, monkeypatch, has_vanished):
    def fail(location):
        if has_vanished:
            storage.remove(location)
        raise StorageError("no access", "allow it")

    write(run, {"notes.txt": "text"})
    monkeypatch.setattr(storage, "read_bytes", fail)
    assert len(scan(run.location, "ada", set()).found) == (not has_vanished)


def test_lines_that_are_no_rows_stay_and_only_a_manifest_may_become_empty(run):
    own_row = '{"id": "ada", "identity": "ada", "identity_id": "ada", "file": "missing.mp4"}\n'
    others = '{"id": \n["ada"]\n{"id": "bo"}\n'
    write(run, {"sent.jsonl": own_row + others + own_row, "sent-b.jsonl": own_row, "sent-c.jsonl": others})
    write(run, {"baseline/clips.jsonl": own_row, "commands/1.json": own_row, "made/.1.parquet.1f.partial": "PAR"})
    write(run, {"results/other.parquet": "not a table"})
    assert set(sweep.delete(run.location, "ada")) == {
        "sent.jsonl: 2 rows",
        "sent-b.jsonl: 1 rows",
        "baseline/clips.jsonl",
        "commands/1.json",
        "made/.1.parquet.1f.partial",
    }
    assert [Path(run.path(name)).read_text() for name in ("sent.jsonl", "sent-b.jsonl")] == [others, ""]


@pytest.mark.parametrize("has_vanished", [False, True])
def test_a_shared_table_that_cannot_be_read_stops_the_deletion_unless_it_has_vanished(run, monkeypatch, has_vanished):
    read = storage.read_bytes

    def disturb(location, *arguments):
        if location.endswith("sent.jsonl"):
            if not has_vanished:
                raise StorageError("no access", "allow it")
            storage.remove(location)
        return read(location, *arguments)

    write(run, {"sent.jsonl": '{"id": "ada"}\n'})
    monkeypatch.setattr(storage, "read_bytes", disturb)
    with nullcontext() if has_vanished else pytest.raises(StorageError, match="no access"):
        sweep.delete(run.location, "ada")
    assert deletions.is_pending(run, "ada") is not has_vanished


@pytest.mark.parametrize("as_driver", [False, True])
@pytest.mark.parametrize(("writes", "is_pending"), [(2, False), (3, True)])
def test_a_deletion_stays_pending_if_three_sweeps_in_a_row_find_files(run, monkeypatch, as_driver, writes, is_pending):
    erase = sweep.erase_person
    late_files = iter(range(writes))

    def write_and_erase(*arguments):
        if (number := next(late_files, None)) is not None:
            write(run, {f"training/ada/{number}.log": ""})
        return erase(*arguments)

    monkeypatch.setattr(sweep, "erase_person", write_and_erase)
    if as_driver:
        deletions.request(run, "ada")
        assert sweep.finish_as_driver(run.location, "ada") is not is_pending
    else:
        assert sweep.delete(run.location, "ada") == ["training/ada"]
    assert deletions.is_pending(run, "ada") is is_pending


def test_a_clean_sweep_is_not_repeated(run):
    with mock.patch.object(sweep, "erase_person", wraps=sweep.erase_person) as erase:
        sweep.delete(run.location, "ada")
    assert erase.call_count == 1


def test_resuming_continues_behind_failing_deletions_and_raises_the_first_error(run, monkeypatch):
    for name in ("ada", "bo", "cy"):
        write(run, {f"training/{name}/log.txt": ""})
        deletions.request(run, name)
    *stuck, _ = deletions.pending(run)
    refuse_removal(monkeypatch, *(f"training/{name}" for name in stuck))
    with pytest.raises(StorageError, match=f"training/{stuck[0]}"):
        sweep.resume_all(run.location)
    assert deletions.pending(run) == stuck


def test_a_request_that_has_just_been_completed_is_skipped_but_a_damaged_one_is_an_error(run, monkeypatch):
    assert [deletions.request(run, "ada") for _ in range(2)] == [True, False]
    (file,) = storage.list_files(run.path(deletions.FOLDER))
    monkeypatch.setattr(storage, "list_files", lambda *_: [f"{file}.completed", file])
    assert deletions.pending(run) == ["ada"]
    storage.write_bytes(file, b"{")
    with pytest.raises(StorageError):
        deletions.pending(run)


def test_the_tombstone_keeps_the_clips_and_the_buckets_that_later_sweeps_need(run):
    sweep.keep_in_hand(run.location, "ada", [MARK])
    note_old_versions(run, "ada", "s3://videos")
    other = clip_uri(MARK[:-1] + "0", ".mp4")
    write(run, {clip_uri(MARK, ".mp4"): "", other: ""})
    assert sweep.delete(run.location, "ada") == [clip_uri(MARK, ".mp4")]
    assert (run.has(other), tombstones.read(run.location, "ada")["made"]) == (True, [MARK])
    assert destinations_with_old_versions(run, "ada") == ["s3://videos"]


def test_only_adapters_and_snapshots_count_among_a_persons_weights(run):
    run.open(recipe.load("face-world"), "b" * 64)
    run.write(identity_uri("ada"), [Identity("ada", "team", [])], Identity)
    counted = [f"sft/{WEIGHTS_NAME}", f"hpo-2/{WEIGHTS_NAME}", "hpo/steps/step-000020.safetensors"]
    others = ["sft/checkpoints/sft-00000002.safetensors", "hpo/a.safetensors", "hpo/unknown/z.safetensors"]
    write(run, {f"training/ada/{name}": name for name in counted + others})
    assert sweep.traces_of(run, "ada") == {storage.sha256_bytes(name.encode()) for name in counted}


def test_the_base_models_clips_are_no_traces_of_a_person(run):
    rows = [
        ScoredClip(str(number) * 32, "V_t", "ada", method, "p", "nods", 0)
        for number, method in enumerate(["base", "another", "sft"])
    ]
    run.append("scored/ada", rows, ScoredClip)
    write(run, {"scored/ada/a-note.txt": MARK, "adapters/ada/a-note.txt": MARK})
    assert sweep.traces_of(run, "ada") == {"1" * 32, "2" * 32}


def test_new_photos_remove_what_was_made_from_the_old_ones_but_keep_the_plan(run):
    person = Identity("ada", "team", ["identities/ada/photo.png"], masks=["identities/ada/mask.png"])
    run.write(identity_uri("ada"), [person], Identity)
    kept = [*person.photos, *person.masks, "training/ada/revision.json", "training/bo/sft/log.txt"]
    outdated = ["identities/ada/old.png", "training/ada/hpo/log.txt", "training/ada/sft/log.txt", "pairs/ada.parquet"]
    write(run, dict.fromkeys(kept + outdated, "{}"))
    sweep.remove_training_data(run.location, "ada")
    assert set(storage.list_relative(run.location)) == {*kept, identity_uri("ada")}
