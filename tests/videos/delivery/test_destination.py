"""A batch's destination: file names, resuming, the results, and a person's deletion.

The destination is the output folder of a batch job, with its videos, tables of results and HTML gallery. A
`Receipt(key, file, people)` records a delivered video under the hash of its request. The training run's folder (`run`)
records each person's destinations, so that `sweep.delete` can remove the person there too.
"""

import csv
import json
import shutil
from pathlib import Path

import pytest
from typer.testing import CliRunner

from magicid import storage
from magicid.cli import app
from magicid.errors import LeaseError, ManifestError, StorageError
from magicid.operations.deletion import sweep
from magicid.runs import layout, ledger
from magicid.runs.directory import Run
from magicid.videos._delivery import gallery, opening, records
from magicid.videos._delivery.destination import Destination
from magicid.videos._delivery.inventory import Inventory, RowFiles
from magicid.videos._delivery.names import checked_file_name, file_key
from magicid.videos._delivery.results import Receipt, Result, to_rows
from tests.evaluation.published_runs import record

RECEIPTS = [
    Receipt("a1", "one.mp4", ["Zoe"], verified=True),
    Receipt("b2", "two.mp4", ["bruno"], verified=False),
    Receipt("c3", "pairs/three.mp4", ["bruno", "Zoe"], verified=True),
]
FILES = {receipt.key: receipt.file for receipt in RECEIPTS}


@pytest.fixture
def run(tmp_path):
    for name in ("run.json", "identities/Zoe/photo-0.png", "identities/bruno/photo-0.png"):
        storage.write_json(tmp_path / "run" / name, {})
    return str(tmp_path / "run")


@pytest.fixture
def out(tmp_path):
    return Destination(str(tmp_path / "out"))


def delivering(run, out):
    return opening.delivering(run, out, ["Zoe", "bruno", "unknown"], 3, print)


def deliver_videos(out):
    out.pin_versions("Zoe", {"prod": "0123456789ab"})
    results = [
        Result(line, "completed", each.people, receipt=out.deliver(each, each.key.encode()), path=each.path)
        for line, each in enumerate(RECEIPTS, 2)
    ]
    return [*results, Result(5, "invalid", ["zoe"], problem="no prompt", columns={"mail": "zoe@example.com"})]


def deliver(run, out):
    with delivering(run, out):
        opening.write_results(run, out, deliver_videos(out))


def assert_only_bruno_remains(run, out):
    assert storage.list_relative(out.path("videos")) == ["two.mp4"]
    assert [row["people"] for row in storage.read_table(out.path("results.parquet")) if row["people"]] == ["bruno"]
    assert not [
        name for name in storage.list_relative(out.location) if b"zoe" in storage.read_bytes(out.path(name)).lower()
    ]
    assert out.pinned_versions("zoe") == {}
    assert (records.destinations_of(run, "zoe"), records.destinations_of(run, "bruno")) == ([], [out.location])


@pytest.mark.parametrize(
    "name",
    ["../a", "/a", "a/../../b", "..\\a", "s3://b/a", "a::b", "a//b", "a/", ".a", "", "a\nb", "*", "a.MP4/b", "é" * 101],
)
def test_an_unsafe_file_name_is_rejected(name):
    with pytest.raises(ManifestError):
        checked_file_name(name)


def test_spellings_of_one_file_have_one_key():
    assert {file_key(checked_file_name(name)) for name in ("a/José", " A/jose\u0301.MP4")} == {"a/josé.mp4"}
    assert checked_file_name(checked_file_name("a" * 200)) == "a" * 200 + ".mp4"


def test_a_missing_video_and_an_edited_row_are_generated_again(run, out):
    deliver(run, out)
    assert all(verdict.kept for verdict in Inventory(out, out.receipts()).compare(FILES).values())
    storage.remove(out.path("videos/one.mp4"))
    storage.write_bytes(out.path("videos/theirs.mp4"), b"")

    found = Inventory(out, out.receipts()).compare({"a1": "one.mp4", "d4": "two.mp4", "e5": "Theirs.mp4"})

    assert (found["a1"], found["d4"].replaces.key, found["e5"]) == (RowFiles(), "b2", RowFiles(is_occupied=True))


def test_text_stays_text_in_the_tables_and_the_gallery(run, out):
    prompt = "=1+1 <img src=x>"
    columns = {"status": "gold", "@id": "007"}
    opening.write_results(run, out, [Result(2, "invalid", ["<i>"], prompt, problem=prompt, columns=columns)])

    (row,) = csv.DictReader(Path(out.path("results.csv")).read_text("utf-8-sig").splitlines())
    assert (row["prompt"], row["status"], row["input_status"], row["'@id"]) == (f"'{prompt}", "invalid", "gold", "007")
    assert storage.read_table(out.path("results.parquet"))[0]["prompt"] == prompt
    page = Path(out.path("gallery.html")).read_text()
    assert ("&lt;img" in page, "<img" in page, "<i>" in page) == (True, False, False)


def test_the_gallery_shows_problems_first_and_says_what_it_omits(out, monkeypatch):
    monkeypatch.setattr(gallery, "MAX_ROWS", 1)
    page = gallery.render(to_rows(deliver_videos(out)))
    assert page.index("no prompt") < page.index("two.mp4") < page.index("shows the first 1.") < page.index("one.mp4")
    assert "three.mp4" not in page


@pytest.mark.parametrize("protocol", ["", "memory:/"])
def test_a_deletion_removes_the_videos_and_rows_of_one_person(run, out, protocol):
    out = Destination(protocol + out.location)
    deliver(run, out)
    assert layout.undeclared(storage.list_relative(run)) == []
    assert out.path("videos/pairs/three.mp4") in sweep.delete(run, "ZOE")
    assert_only_bruno_remains(run, out)


def test_a_deletion_removes_the_row_of_a_person_who_was_never_trained(run, out):
    record(Run(run), "eve", state=ledger.FAILED)
    with opening.delivering(run, out, ["eve"], 3, print):
        opening.write_results(run, out, [Result(2, "invalid", ["eve"])])
    sweep.delete(run, "eve")
    assert storage.read_table(out.path("results.parquet")) == []


def test_a_job_removes_what_it_wrote_after_a_deletion(run, out):
    with opening.delivering(run, out, ["Zoe", "bruno"], 60, print):
        sweep.delete(run, "zoe")
        assert records.destinations_of(run, "zoe") == [out.location]
        opening.write_results(run, out, deliver_videos(out))
    assert_only_bruno_remains(run, out)
    assert [row["line"] for row in storage.read_table(out.path("results.parquet"))] == [2, 3, 4, 5]


def test_the_proof_names_an_unreachable_destination_until_a_repetition_clears_it(run, out, tmp_path):
    def delete():
        result = CliRunner().invoke(app, ["identities", "delete", "zoe", "--run", run, "--yes", "--proof", str(proof)])
        return result.exit_code, json.loads(proof.read_text())["runs"][0]["destinations_not_cleared"]

    proof = tmp_path / "proof.json"
    deliver(run, out)
    shutil.move(out.location, tmp_path / "unmounted")
    assert delete() == (1, [out.location])
    assert not Path(run, "identities/Zoe").exists()
    shutil.move(tmp_path / "unmounted", out.location)
    assert delete() == (0, [])
    assert_only_bruno_remains(run, out)


def test_following_the_advice_for_an_unreadable_destination_completes_the_deletion(run, out):
    command = ["identities", "delete", "zoe", "--run", run, "--yes"]
    deliver(run, out)
    Path(out.state.path("run.json")).write_text("damaged")
    result = CliRunner().invoke(app, command)
    assert result.exit_code == 1
    record = result.stderr.split("delete the whole batch yourself and remove ")[1].splitlines()[0]
    Path(record).unlink()
    assert CliRunner().invoke(app, command).exit_code == 0


def test_an_edited_receipt_removes_no_file_outside_the_destination(run, out):
    deliver(run, out)
    file = next(Path(out.state.path("receipts")).glob("a1-*"))
    file.write_text(file.read_text().replace("one.mp4", "../../run"))
    sweep.delete(run, "zoe")
    assert records.destinations_of(run, "zoe") == [out.location]


def test_a_destination_belongs_to_one_run_and_one_job(run, out, tmp_path):
    with delivering(run, out), pytest.raises(LeaseError, match="another job"), delivering(run, out):
        pass
    with pytest.raises(StorageError, match="the videos of the run"):
        opening.check_destination(f"{run}-2", out)
    storage.write_bytes(tmp_path / "results.csv", b"")
    for location in (run, f"{run}/adapters/ada", str(tmp_path)):
        with pytest.raises(StorageError, match="another --out"):
            opening.check_destination(run, Destination(location))
    opening.check_destination(run, Destination(f"{run}/campaign"))
