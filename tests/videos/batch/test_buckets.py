"""A batch job that writes its videos to a bucket: content types, the number of S3 requests, and deleting a person.

`campaign` has adapters of ada and bruno. Its `generate` runs the job on CSV rows of `person,prompt,file,seed`, by
default with a fake model, and writes to `campaign.out`. `delete` runs `magicid identities delete`, and returns that
command's report (the proof) with its exit `code` and the removed `videos`.
"""

import re
import uuid
from unittest import mock

import fsspec
import pytest
from typer.testing import CliRunner

from magicid import storage
from magicid.cli import app
from magicid.errors import StorageError
from magicid.operations.deletion import sweep
from magicid.runs import deletions
from magicid.runs._deletion_notes import note_old_versions
from magicid.runs.directory import SENT_LIST, Run
from magicid.storage import _s3
from magicid.storage._old_versions import keeps_old_versions
from magicid.storage.listing import find_remote
from magicid.videos._delivery.destination import Destination
from magicid.videos._delivery.inventory import Inventory
from ray_jobs.video_pool import load_maker
from tests.object_store import BUCKET, gcs_bucket, s3_bucket
from tests.serve.enrolment_bench import Bench, ok
from tests.videos.batch.reviewing import delete

pytestmark = [pytest.mark.slow, pytest.mark.process_timing]


@pytest.fixture(scope="module")
def bucket(tmp_path_factory):
    with s3_bucket(tmp_path_factory.mktemp("s3") / "log") as url:
        yield url


def test_a_browser_can_show_the_files_of_a_bucket(campaign, bucket):
    types = {"gallery.html": "text/html", "report.html": "text/html", "videos/a.mp4": "video/mp4"}
    with gcs_bucket() as gcs:
        for store, field in ((bucket, "ContentType"), (gcs, "contentType")):
            campaign.out = f"{store}/types"
            campaign.generate("ada,nods,a")
            storage.write_bytes(f"{campaign.out}/report.html", b"<p>")
            fs, path = storage.open_fs(campaign.out)
            assert {name: fs.info(f"{path}/{name}")[field] for name in types} == types


def test_a_video_takes_at_most_32_requests(campaign, bucket, monkeypatch):
    requests = []

    async def send(self, request, send=_s3._Session.send):
        if "driver" not in request.url and "lock" not in request.url.replace("blocks", ""):  # These depend on time.
            requests.append(request)
        return await send(self, request)

    def count(videos):
        requests.clear()
        campaign.out = f"{bucket}/{videos}"
        made = campaign.generate(*["ada,nods"] * videos, maker=load_maker, overrides={"sampling.steps": 1})
        assert {video.status for video in made} == {"completed"}
        return len(requests), sum("list-type" in request.url for request in requests)

    fsspec.filesystem("s3").put(campaign.run, f"{bucket}/run", recursive=True)
    campaign.run = f"{bucket}/run"
    monkeypatch.setattr(_s3._Session, "send", send)
    total, listings = ((more - fewer) / 2 for fewer, more in zip(count(1), count(3)))
    print(f"A video takes {total:g} requests, of which {listings:g} are listings.")
    assert 0 < listings <= 20
    assert total <= 32


def test_a_deletion_removes_a_moved_video_and_the_folder_that_a_console_made(campaign, bucket):
    campaign.out = f"{bucket}/reviewed"
    campaign.generate("ada,nods,a")
    fs, path = storage.open_fs(campaign.out)
    fs.call_s3("put_object", Bucket=BUCKET, Key="reviewed/Ada Example/", Body=b"")
    fs.mv(f"{path}/videos/a.mp4", f"{path}/Ada Example/take #1.mp4")
    proof = delete(campaign, "ada")
    assert (proof.code, proof.videos) == (0, ["Ada Example/take #1.mp4"])
    assert storage.list_folder(campaign.out)[1] == [".magicid"]


def test_a_folder_is_listed_across_pages(bucket, monkeypatch):
    for name in ("a", "b/c", "d"):
        storage.write_bytes(f"{bucket}/pages/{name}", b"")
    monkeypatch.setattr(storage.open_fs(bucket)[0], "req_kw", {"MaxKeys": 2})
    assert storage.list_folder(f"{bucket}/pages") == (["a", "d"], ["b"])


def s3(bucket, method, **request):
    return storage.open_fs(bucket)[0].call_s3(method, Bucket=BUCKET, **request)


def archive(bucket, key):
    s3(bucket, "copy_object", Key=key, CopySource=f"{BUCKET}/{key}", StorageClass="GLACIER")


def test_an_archived_video_is_named_and_the_deletion_removes_everything_else(campaign, bucket):
    campaign.out = f"{bucket}/archived"
    campaign.generate("ada,nods,old,1", "ada,nods,b,2", "bruno,nods,c,3", "chidi,nods,d,4")
    old = f"{campaign.out}/videos/old.mp4"
    for name in ("old", "c"):
        archive(bucket, f"archived/videos/{name}.mp4")
    proof = delete(campaign, "ada")
    assert (proof.code, proof.videos, proof.files_unreadable) == (
        1,
        ["videos/b.mp4"],
        [old],
    )
    assert "restore it if it is archived" in proof.output
    assert "ada" not in [row["people"] for row in storage.read_table(f"{campaign.out}/results.parquet")]
    storage.remove(old)
    assert delete(campaign, "ada", "--confirm-gone", old).status == "complete"


def test_an_archived_table_is_named_and_the_videos_are_removed(campaign, bucket):
    campaign.out = f"{bucket}/archived-table"
    campaign.generate("ada,nods,a", "bruno,nods,b")
    archive(bucket, "archived-table/results.parquet")
    proof = delete(campaign, "ada")
    assert (proof.videos, proof.files_unreadable) == (["videos/a.mp4"], [f"{campaign.out}/results.parquet"])
    assert not re.search(rb"\bada\b", storage.read_bytes(f"{campaign.out}/results.csv"))


def test_a_runs_archived_files_are_removed_unless_they_hold_several_people(campaign, bucket):
    run = f"{bucket}/archived-run"
    for name in storage.list_relative(campaign.run):
        storage.write_bytes(f"{run}/{name}", storage.read_bytes(f"{campaign.run}/{name}"))
    for name in ("scored/ada/part-0.parquet", "identities/ada.json", SENT_LIST):
        storage.write_bytes(f"{run}/{name}", b"{}")
    for name in storage.list_relative(run):
        if "/ada" in name or name == SENT_LIST:
            archive(bucket, f"archived-run/{name}")
    with pytest.raises(StorageError, match=f"{SENT_LIST} .* archived"):
        sweep.delete(run, "ada")
    assert [name for name in storage.list_relative(run) if "/ada" in name] == []


def test_a_refresh_reads_a_moved_video_only_once_and_lists_no_folders(campaign, bucket):
    campaign.out = f"{bucket}/moved"
    campaign.generate("ada,nods,a/video", "ada,talks,b/video")
    fs, path = storage.open_fs(campaign.out)
    assert find_remote(fs, path) == fs.find(path, detail=True)
    assert find_remote(fs, f"{path}/results.csv") == fs.find(f"{path}/results.csv", detail=True)
    fs.mv(f"{path}/videos/a/video.mp4", f"{path}/approved.mp4")
    destination = Destination(campaign.out)
    first = Inventory(destination, receipts := destination.receipts())
    with mock.patch.object(storage, "sha256_stream", wraps=storage.sha256_stream) as read:
        with mock.patch.object(fs, "find", side_effect=AssertionError("its time is quadratic")):
            assert Inventory(destination, receipts, earlier=first).videos == first.videos
        assert read.call_count == 0
        storage.write_bytes(f"{campaign.out}/approved.mp4", b"x" * first.sizes["approved.mp4"])
        assert sum(video.is_lost for video in Inventory(destination, receipts, earlier=first).videos.values()) == 1


@pytest.fixture
def versioned_bucket(bucket):
    fs, _ = storage.open_fs(bucket)
    fs.call_s3("create_bucket", Bucket=(name := f"versioned-{uuid.uuid4().hex[:8]}"))
    fs.call_s3("put_bucket_versioning", Bucket=name, VersioningConfiguration={"Status": "Enabled"})
    return f"s3://{name}"


def test_the_proof_names_each_bucket_that_keeps_old_versions_and_the_deletion_ends(campaign, versioned_bucket):
    campaign.out = f"{versioned_bucket}/out"
    campaign.generate("ada,nods,a", "bruno,nods,b")
    for _ in range(2):
        proof = delete(campaign, "ada")
        assert (proof.code, proof.status, proof.old_versions_in) == (1, "old_versions_remain", [campaign.out])
        assert (proof.destinations_not_cleared, deletions.is_pending(Run(campaign.run), "ada")) == ([], False)
        assert "lifecycle rule" in proof.output
    proof = delete(campaign, "ada", "--confirm-gone", campaign.out)
    assert (proof.code, proof.status, proof.confirmed_gone[0]["location"]) == (0, "complete", campaign.out)

    storage.write_json(f"{versioned_bucket}/run/run.json", {})
    result = CliRunner().invoke(app, ["identities", "delete", "ada", "--run", f"{versioned_bucket}/run", "--yes"])
    assert (result.exit_code, f"--confirm-gone {versioned_bucket}/run" in result.output) == (1, True)


def test_confirming_a_missing_video_does_not_confirm_old_versions(campaign, versioned_bucket):
    campaign.out = f"{versioned_bucket}/out"
    (video,) = campaign.generate("ada,nods,a")
    storage.remove(video.location)
    assert delete(campaign, "ada").status == "pending"
    assert delete(campaign, "ada", "--confirm-gone", campaign.out).status == "old_versions_remain"


def test_a_repeated_deletion_by_the_tenants_own_id_reports_old_versions(tmp_path):
    bench = Bench(tmp_path)
    identity = bench.create(bench.a, "42")
    repeatable = {"Idempotency-Key": "1"}
    assert not ok(bench.a.delete("/v1/identities/42", headers=repeatable))["old_versions_remain"]
    note_old_versions(bench.run, identity, "s3://bucket/out")  # A batch's destination was cleared later.
    assert ok(bench.a.delete("/v1/identities/42", headers=repeatable))["old_versions_remain"]


def test_the_endpoint_reports_that_its_videos_bucket_keeps_old_versions(tmp_path, versioned_bucket):
    bench = Bench(tmp_path, clips=f"{versioned_bucket}/clips")
    response = ok(bench.a.delete("/v1/identities/ada"))
    assert (response["status"], response["old_versions_remain"]) == ("complete", True)
    (entry,) = bench.endpoint.audit.deletions_of("ada")
    assert (entry.detail["status"], entry.detail["old_versions_in"]) == (
        "old_versions_remain",
        [f"{versioned_bucket}/clips"],
    )


def test_a_bucket_without_versioning_keeps_no_old_versions(bucket):
    with gcs_bucket() as gcs:
        assert not any(map(keeps_old_versions, (f"{bucket}/run", f"{gcs}/run")))
