"""A batch in a bucket: its content types, its requests, and its deletion."""

import fsspec
import pytest

from magicid import storage
from magicid.storage import _s3
from ray_jobs.video_pool import load_maker
from tests.object_store import BUCKET, gcs_bucket, s3_bucket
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
