"""Thumbnails and sprite sheets are rendered once, and do not outlive their video.

`site` is the HTTP API with simulated replicas, and `site.a` is the client of the tenant that owns the person "ada".
`site.video` returns the id of a new, finished video. `site.traces` lists the stored files whose path or content
contains a text.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
import sqlalchemy as sa

from magicid import storage
from magicid.errors import StorageError
from serve import previews
from serve.dispatcher import Dispatcher
from serve.tables import jobs
from tests.serve.backup.site import Site
from tests.serve.enrolment_bench import ok

VARIANTS = ("thumbnail", "spritesheet")


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def download(site, video_id, variant="thumbnail"):
    return site.a.get(f"/v1/videos/{video_id}/content?variant={variant}").raise_for_status().content


@pytest.mark.parametrize("variant", VARIANTS)
def test_simultaneous_requests_and_a_later_process_share_one_rendering(site, variant):
    job = site.endpoint.jobs.get(site.video("ada"), None)
    later = previews.Previews(site.endpoint.settings.clips_location, site.endpoint.signer)
    with mock.patch.object(previews, "_sample_frames", wraps=previews._sample_frames) as decode:
        with ThreadPoolExecutor(4) as pool:
            images = set(pool.map(lambda _: download(site, job.id, variant), range(4)))
        assert images == {later.read(job.video_uri, variant)}
    assert decode.call_count == 1


@pytest.mark.parametrize("end", ["video", "person", "expiry", "restore"])
def test_the_images_go_with_their_video(site, end):
    video_id = ok(site.request_video("ada"))["id"]
    site.back_up()
    site.endpoint.finish(site.endpoint.claim())
    for variant in VARIANTS:
        download(site, video_id, variant)
    # These are the video and its two images.
    assert len(site.traces(video_id)) == 3
    if end == "expiry":
        with site.endpoint.database.session() as connection:
            connection.execute(sa.update(jobs).values(expires_at=0))
        Dispatcher(site.endpoint.settings, site.endpoint.jobs, mock.Mock(), mock.Mock()).expire()
    elif end == "restore":  # The video is queued again, and its next file will have the same name.
        site.restore()
    else:
        ok(site.a.delete(f"/v1/videos/{video_id}" if end == "video" else "/v1/identities/ada"))
    assert site.traces(video_id) == []


def test_a_deletion_during_the_rendering_leaves_no_image(site, monkeypatch):
    video_id = site.video("ada")
    render = previews.make_thumbnail

    def delete_and_render(*arguments):
        ok(site.a.delete(f"/v1/videos/{video_id}"))
        return render(*arguments)

    monkeypatch.setattr(previews, "make_thumbnail", delete_and_render)
    assert site.a.get(f"/v1/videos/{video_id}/content?variant=thumbnail").status_code == 404
    assert site.traces(video_id) == []


def test_an_image_is_served_even_if_it_cannot_be_stored(site, monkeypatch):
    video_id = site.video("ada")
    monkeypatch.setattr(storage, "write_bytes", mock.Mock(side_effect=StorageError("the disk is full", "free space")))
    assert download(site, video_id)[8:12] == b"WEBP"
