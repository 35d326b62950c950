"""Deleting a person finds their videos from batch jobs even after users moved them, and reports those that may remain.

`campaign.generate` runs a batch with a fake model on CSV rows of `person,prompt,file`, and writes `videos/<file>.mp4`
under `campaign.out`. `delete` runs `magicid identities delete`, and returns its report (the proof) with the exit `code`
and the removed `videos`. With `--confirm-gone`, the operator states that a missing video no longer exists.
"""

import re
import shutil

import pytest

from magicid import storage
from magicid.videos._delivery.destination import Destination
from magicid.videos._delivery.results import Receipt
from tests.videos.batch.reviewing import delete, move


def test_moved_and_copied_videos_are_removed_with_their_folders(campaign):
    campaign.generate("ada,nods,Ada Example/a", "ada,nods,b", "ada,nods,c")
    move(campaign, "videos/Ada Example/a.mp4", "approved/Ada/final [1].mp4")
    move(campaign, "videos/c.mp4", "sent.mp4")
    shutil.copy(campaign.out / "videos/b.mp4", campaign.out / "copy.mp4")
    campaign.generate("bruno,nods,b", "bruno,nods,c")
    proof = delete(campaign, "ada")
    assert (proof.code, proof.videos) == (0, ["approved/Ada/final [1].mp4", "copy.mp4", "sent.mp4"])
    assert storage.list_names(campaign.out / "videos") == ["b.mp4", "c.mp4"]
    assert not (campaign.out / "approved").exists()


def test_a_video_that_left_is_named_until_the_operator_confirms_it_even_if_it_was_generated_again(campaign):
    def make_unique(video, make=campaign.make):
        made = make(video)
        made.mp4 += b"a later signature"
        return made

    (video,) = campaign.generate("ada,nods,a")
    move(campaign, "videos/a.mp4", "../elsewhere.mp4")
    campaign.make = make_unique
    campaign.generate("ada,nods,a")
    for removed in (["videos/a.mp4"], []):
        proof = delete(campaign, "ada", "--confirm-gone", campaign.out / "videos/other.mp4")
        assert (proof.code, proof.status, proof.videos) == (1, "pending", removed)
        assert proof.videos_not_found == [video.location]
        assert f"--confirm-gone {video.location}" in proof.output
    proof = delete(campaign, "ada", "--confirm-gone", video.location)
    assert (proof.code, proof.status, proof.videos) == (0, "complete", [])
    assert [entry["location"] for entry in proof.confirmed_gone] == [video.location]


def test_a_changed_video_is_named_and_cannot_be_confirmed_while_it_exists(campaign):
    campaign.generate("ada,nods,a")
    cut = campaign.out / "videos/a.mp4"
    cut.write_bytes(b"with music")
    proof = delete(campaign, "ada", "--confirm-gone", cut)
    assert (proof.code, proof.videos_changed, proof.videos, proof.confirmed_gone) == (1, [str(cut)], [], [])
    cut.unlink()
    assert delete(campaign, "ada", "--confirm-gone", campaign.out).code == 0


def test_a_new_batch_is_not_taken_for_the_archived_one(campaign, tmp_path):
    campaign.generate("ada,nods,a", "bruno,nods,b")
    archive = campaign.out.rename(tmp_path / "week-1")
    campaign.generate("ada,talks,a")
    proof = delete(campaign, "ada", "--moved-to", tmp_path)
    assert (proof.code, proof.batches_not_found, proof.videos) == (1, [str(campaign.out)], ["videos/a.mp4"])
    assert "--moved-to is ignored" in proof.output
    proof = delete(campaign, "ada", "--moved-to", archive)
    assert (proof.code, proof.videos) == (0, [str(archive / "videos/a.mp4")])
    shutil.rmtree(archive)
    proof = delete(campaign, "bruno", "--confirm-gone", campaign.out)
    assert (proof.code, proof.videos, len(proof.confirmed_gone)) == (0, [], 1)


@pytest.mark.parametrize(("writes", "removed"), [(1, []), (2, ["videos/a.mp4"])])
def test_the_video_of_a_killed_worker_is_listed_only_if_it_was_written(campaign, monkeypatch, writes, removed):
    allowed = iter(range(writes))

    def write_or_die(*arguments, write=storage.write_bytes, **options):
        next(allowed)
        write(*arguments, **options)

    campaign.generate("ada,")
    with monkeypatch.context() as patch:
        patch.setattr(storage, "write_bytes", write_or_die)
        with pytest.raises(StopIteration):
            Destination(str(campaign.out)).deliver(Receipt("a1", "a.mp4", ["ada"]), b"video")
    proof = delete(campaign, "ada")
    assert (proof.code, proof.videos, campaign.files()) == (0, removed, [])


@pytest.mark.parametrize(("delimiter", "encoding"), [(",", "utf-8-sig"), (";", "cp1252"), ("\t", "utf-16")])
def test_a_deletion_keeps_the_notes_on_other_people(campaign, delimiter, encoding):
    campaign.generate("ada,nods,a", "bruno,nods,b")
    table = campaign.out / "results.csv"
    header, ada, bruno = table.read_text("utf-8-sig").replace(",", delimiter).splitlines()
    kept = f'{header}{delimiter}review\r\n{bruno}{delimiter}"geprüft\nby legal"\r\n'
    table.write_bytes(f'{kept}{ada}{delimiter}"too\ndark"\r\n'.encode(encoding))
    assert delete(campaign, "ada").code == 0
    assert table.read_bytes() == kept.encode(encoding)


def test_a_deletion_reports_that_it_replaces_a_csv_file_without_its_columns(campaign):
    campaign.generate("ada,nods,a", "bruno,nods,b")
    (campaign.out / "results.csv").write_text("who,review\nada,too dark\n")
    assert "results.csv: 1 rows, and all edits" in delete(campaign, "ada").output
    assert not re.search(r"\bada\b", (campaign.out / "results.csv").read_text())
