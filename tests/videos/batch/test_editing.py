"""A repeated job keeps what was delivered, whatever a team has done to the table and the files.

Each `campaign.generate` runs the batch job on CSV rows of `person,prompt,file,seed,note`, into the same folder
`campaign.out`. Its fake model calls `while_making`, and then returns the request's JSON as the video. `made` lists the
prompts that the last job generated, `files()` lists the folder `videos/`, and `column` reads the table of results.
"""

import errno
import os
import shutil
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from magicid import adapters, storage
from magicid.adapters import certificates
from magicid.adapters.provenance import Signer
from magicid.errors import MagicIDError, ManifestError
from magicid.people.privacy import blocks, consent
from magicid.videos._batch import matching, reporting
from magicid.videos._generation.request import GenerationResult, Likeness
from tests.people.lists.table_files import xlsx
from tests.serve import people
from tests.videos.batch.reviewing import interrupt, move


def test_an_edit_is_announced_and_its_video_stays_until_the_successor_is_stored(campaign, capsys):
    campaign.generate("ada,nods,a", "ada,nods,b")
    edited = ("ada,talks,A", "ada,nods,b", "ada,nods,c", "ada,nods,d")
    campaign.generate(*edited, dry_run=True)
    assert "Videos: 2 new, 1 kept, 1 replaced" in capsys.readouterr().out
    campaign.while_making = interrupt
    with pytest.raises(KeyboardInterrupt):
        campaign.generate(*edited)
    assert "nods" in (campaign.out / "videos/a.mp4").read_text()
    campaign.while_making = lambda request: None
    campaign.generate(*edited)
    assert campaign.files() == ["A.mp4", "b.mp4", "c.mp4", "d.mp4"]


def test_a_denied_successor_leaves_the_earlier_video(campaign):
    campaign.generate("ada,nods,a")
    campaign.while_making = lambda request: consent.withdraw(campaign.run, "bruno")
    assert campaign.generate("bruno,nods,a")[0].status == "denied"
    assert "ada" in (campaign.out / "videos/a.mp4").read_text()


def test_a_changed_file_is_never_overwritten(campaign):
    campaign.generate("ada,nods,before", "ada,nods,during", "ada,nods,kept")
    before, during, kept = (campaign.out / "videos" / name for name in campaign.files())
    same_size = before.read_bytes().upper()
    before.write_bytes(same_size)
    kept.write_bytes(b"with music")
    campaign.while_making = lambda request: during.write_bytes(b"saved during the job")
    videos = campaign.generate("ada,talks,before", "ada,talks,during", "ada,nods,kept")
    assert [video.status for video in videos] == ["invalid", "completed", "completed"]
    assert (before.read_bytes(), during.read_bytes()) == (same_size, b"saved during the job")
    assert "talks" in Path(videos[1].location).read_text()
    assert "was changed" in videos[2].problem
    assert campaign.column("sha256")[2] == storage.sha256_bytes(b"with music")


def test_the_results_follow_moved_videos(campaign):
    campaign.generate("ada,nods,a", "ada,nods,b", "ada,nods,c")
    move(campaign, "videos/a.mp4", "approved/final [1].mp4")
    move(campaign, "videos/b.mp4", "videos/sent/b.mp4")
    campaign.while_making = lambda request: move(campaign, "videos/c.mp4", "late.mp4")
    campaign.generate("ada,nods,a", "ada,nods,sent/b", "ada,nods,c", "ada,talks,d")
    assert campaign.made == ["talks"]
    assert campaign.column("file") == ["approved/final [1].mp4", "videos/sent/b.mp4", "late.mp4", "videos/d.mp4"]


def test_a_review_column_repeats_nothing_and_each_customer_keeps_their_video(campaign):
    campaign.generate("ada,nods,001", "ada,nods,002", header="person,prompt,customer")
    files = campaign.column("file")
    campaign.generate("ada,nods,3,", "ada,nods,2,yes", "ada,nods,1,no", header="person,prompt,Client no,approved")
    assert len(campaign.made) == 1
    assert campaign.column("file")[1:] == files[::-1]


@pytest.mark.parametrize(
    ("earlier", "rows", "pairs"),
    [
        (["1,yes", "2,"], ["2,yes", "1,"], {0: 1, 1: 0}),
        (["1,a", "1,b", "2,a"], ["2,a,x", "1,b,x", "1,a,x"], {0: 2, 1: 1, 2: 0}),
        (["1", "2", "3"], ["3", "corrected", "1"], {0: 2, 1: 1, 2: 0}),
        (["", ""], ["yes", "no", "new"], {0: 0, 1: 1}),
    ],
)
def test_equal_requests_are_recognised_by_their_most_distinctive_columns(earlier, rows, pairs):
    def cells(lines):
        return [matching.hash_cells(dict(zip("abc", line.split(",")))) for line in lines]

    # `pairs` maps the index of each current row to that of the earlier row whose video it keeps.
    assert matching.match_rows(cells(rows), cells(earlier)) == pairs


def test_a_new_row_does_not_get_the_video_of_a_row_that_a_filter_hides(campaign, tmp_path):
    def hide(sheet):
        sheet.row_dimensions[2].hidden = True

    campaign.generate("ada,nods,,,first")
    (tmp_path / "filtered.xlsx").write_bytes(xlsx("person,prompt,note\nada,nods,first\nada,nods,second\n", hide))
    campaign.generate(requests=str(tmp_path / "filtered.xlsx"))
    assert (campaign.column("status"), campaign.made) == (["invalid", "completed"], ["nods"])


def test_a_delivered_video_outlives_its_adapter_version(campaign):
    videos = campaign.generate("ada,nods,a", "ada,nods")
    people.publish(campaign.run, "ada", 2, "team")
    adapters.delete(campaign.run, "ada", campaign.versions["ada"])
    assert campaign.generate("ada,nods,a", "ada,nods") == videos


@pytest.mark.parametrize("deny", [consent.withdraw, blocks.block])
def test_the_final_results_apply_a_denial_that_came_after_the_video(campaign, deny):
    campaign.generate("ada,nods,a")
    campaign.while_making = lambda request: deny(campaign.run, "ada")
    campaign.generate("ada,nods,a", "bruno,nods,b")
    assert (campaign.column("status"), campaign.column("file")) == (["denied", "completed"], [None, "videos/b.mp4"])
    assert "videos/a.mp4" not in (campaign.out / "gallery.html").read_text()


def test_the_final_results_do_not_report_a_block_that_was_lifted(campaign):
    blocks.block(campaign.run, "ada")
    campaign.while_making = lambda request: blocks.unblock(campaign.run, "ada")
    assert [video.status for video in campaign.generate("ada,nods", "bruno,nods")] == ["pending", "completed"]


def test_a_resume_needs_the_same_rules_but_not_the_same_policy_file(campaign, tmp_path):
    def generate(name, keys):
        (tmp_path / name).write_text(f'[service]\nurl = "http://127.0.0.1:9/v1"\n{keys}\n')
        return campaign.generate("ada,nods", moderation=str(tmp_path / name))

    assert generate("first.toml", "") == generate("patient.toml", "timeout_s = 30  # A comment")
    with pytest.raises(MagicIDError, match="another moderation policy"):
        generate("first.toml", "thresholds = { violence = 0.1 }")


def test_a_resume_needs_the_certificate_or_its_renewal(campaign, tmp_path, monkeypatch):
    def generate(name):
        folder = tmp_path / name
        Signer.self_made(folder)
        return campaign.generate("ada,nods", certificate=f"{folder}/certificate.pem", private_key=f"{folder}/key.pem")

    assert generate("first") == generate("renewed")
    with pytest.raises(MagicIDError, match="but this job has none"):
        campaign.generate("ada,nods")
    monkeypatch.setattr(certificates, "DEFAULT_SIGNER", "Another Company")
    with pytest.raises(MagicIDError, match="has one of Another Company"):
        generate("other")


def test_videos_are_stored_on_another_disk(campaign, monkeypatch):
    def replace_on_one_disk(source, target, replace=os.replace):
        if len({campaign.out / "videos" in Path(path).parents for path in (source, target)}) == 2:
            raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))
        replace(source, target)

    monkeypatch.setattr(os, "replace", replace_on_one_disk)
    campaign.generate("ada,nods,a")
    assert campaign.files() == ["a.mp4"]


def test_the_destination_may_be_a_volume_with_a_folder_that_only_root_can_read(campaign, monkeypatch):
    def scandir(path, scandir=os.scandir):
        if str(path).endswith("lost+found"):
            raise PermissionError(path)
        return scandir(path)

    (campaign.out / "lost+found").mkdir(parents=True)
    monkeypatch.setattr(os, "scandir", scandir)
    monkeypatch.setattr(os, "access", lambda path, mode: Path(path).name != "lost+found")
    assert campaign.generate("ada,nods")[0].status == "completed"


def test_the_results_describe_each_row_but_are_no_input(campaign, tmp_path):
    doubled = GenerationResult(1, 1, (Likeness(0.8, True, duplicate_face=True),))
    campaign.make = lambda video: SimpleNamespace(mp4=b"video", result=doubled)
    videos = campaign.generate(
        "ada,nods,order-17,9,6", "adda,nods,order-18", header="person,prompt,file,num_frames,fps"
    )
    assert campaign.column("duplicate_face") == [video.duplicate_face for video in videos] == [True, None]
    assert campaign.column("requested_file") == ["order-17", "order-18"]
    assert campaign.column("video_seconds") == [1.5, None]
    assert campaign.column("compute_seconds") == campaign.column("seconds") != [None, None]
    for suffix in ("csv", "parquet"):
        renamed = shutil.copy(campaign.out / f"results.{suffix}", tmp_path / f"reviewed.{suffix}")
        with pytest.raises(ManifestError, match=r"results of a batch.*original table"):
            campaign.generate(requests=str(renamed))


def test_the_results_are_refreshed_while_the_job_runs(campaign, monkeypatch):
    is_listed = threading.Event()

    def refresh(self, refresh=reporting.Reporter.refresh):
        results = refresh(self)
        if campaign.column("status")[::3] == ["completed", "pending"]:
            is_listed.set()
        return results

    monkeypatch.setattr(reporting.Reporter, "refresh", refresh)
    monkeypatch.setattr(reporting, "MIN_PAUSE_S", 0.01)
    monkeypatch.setattr(reporting, "TIME_SHARE", 1)
    campaign.while_making = lambda request: request.prompt == "talks" and is_listed.wait(30)
    campaign.generate(*["ada,nods"] * 3, "bruno,talks")
    assert is_listed.is_set()


def test_slow_refreshes_take_at_most_two_percent_of_the_time(campaign, monkeypatch):
    pauses = []
    durations = []

    def write_slowly(run, destination, results, **options):
        durations.append(5 * 1.5 ** len(durations))
        return results

    def wait(seconds):
        pauses.append(seconds)
        return len(pauses) > 3

    def refresh_three_times(self, stop, refresh_until=reporting.Reporter._refresh_until):
        refresh_until(self, SimpleNamespace(wait=wait))

    monkeypatch.setattr(reporting.opening, "write_results", write_slowly)
    monkeypatch.setattr(reporting, "time", SimpleNamespace(monotonic=lambda: sum(durations)))
    monkeypatch.setattr(reporting.Reporter, "_refresh_until", refresh_three_times)
    campaign.generate("ada,nods")
    assert 0 < sum(durations[1:-1]) <= 0.02 * sum(pauses[:-1])


@pytest.mark.parametrize("touch", ["edit", "edit with the same size", "move"])
@pytest.mark.parametrize("carol", ["Carol,Oslo", "Carol,Rome"], ids=["by order", "by a shared cell"])
def test_a_new_row_does_not_inherit_a_video_that_was_edited_or_moved(campaign, touch, carol):
    header = "person,prompt,customer,city"
    campaign.generate("ada,nods,Alice,Rome", "ada,nods,Bob,Bern", header=header)
    alices, bobs = campaign.column("file")
    move(campaign, bobs, "approved/bob.mp4")
    if touch == "move":
        move(campaign, alices, alices := "approved/alice.mp4")
    else:
        size = (campaign.out / alices).stat().st_size
        (campaign.out / alices).write_bytes(b"A" * (size + (touch == "edit")))
    campaign.generate("ada,nods,Bob,Bern,yes", f"ada,nods,{carol},", header=f"{header},approved")
    assert campaign.made == ["nods"]
    assert campaign.column("file")[0] == "approved/bob.mp4"
    assert campaign.column("file")[1] != alices
