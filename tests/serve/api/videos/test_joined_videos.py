"""A video that continues others records its parts, so it can be deleted, traced and retried after they are gone.

Such a joined video contains its source's frames, and each continuation adds 12 to the first 13. A take-down denies
access to an item, and with `cascade` also to the videos that contain it.

`site.a`, `site.b` and `site.root` are the clients of ada's owner, another tenant and an admin. `site.chain` animates a
photo and continues it twice, as user-1 to user-3. `stored` lists the videos' ids, `traces` searches the run's and the
videos' files for a text, and `trace` runs `magicid admin trace`. `PHOTO` is the upload "new" of the person "42", whom
`enrol` adds.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import sqlalchemy as sa

from magicid import adapters, storage
from magicid.adapters import provenance
from magicid.clips.mp4 import encode_mp4
from serve.deletion.media import MediaDeletion
from serve.tables import jobs
from tests.serve.animation_bench import ADA, DEMO, animate, enrol, extend
from tests.serve.calls import error_of
from tests.serve.endpoint import BASE, publish
from tests.serve.enrolment_bench import ok
from tests.serve.failing_storage import refuse_removal
from tests.serve.joined_videos import GREY, KEY, PHOTO, Studio, site
from tests.videos.generation.signing import signed

__all__ = ["site"]

# With `is_upgraded`, the database is migrated from schema 0018, which has no column for a video's parts.
either_version = pytest.mark.parametrize("is_upgraded", [False, True])


def test_the_record_survives_deleted_parts_and_a_restore_but_not_the_person(site):
    first = site.complete(animate(site.a, user="user-1"))
    newer = publish(site.endpoint.run, "ada", "team-a", 2.0)
    middle = site.complete(extend(site.a, first, model=f"{BASE}:ada"))
    last = site.complete(extend(site.a, middle))
    for part in (middle, first):
        ok(site.a.delete(f"/v1/videos/{part}"))
    site.back_up()
    site.lose("run", "data")
    site.restore()
    assert ok(site.a.get(f"/v1/videos/{last}"))["contains"] == {
        "photo_sha256": storage.sha256_file(site.folder / "run/identities/ada/photo-0.png"),
        "videos": [
            {"id": first, "user": "user-1", "models": [f"{BASE}:ada@{site.endpoint.ada.version}"], "num_frames": 13},
            {"id": middle, "user": None, "models": [f"{BASE}:ada@{newer.version}"], "num_frames": 25},
        ],
    }
    ok(site.a.delete("/v1/identities/ada"))
    with site.endpoint.database.reading() as connection:
        assert connection.execute(sa.select(jobs.c.lineage)).all() == []


@either_version
@pytest.mark.parametrize("cascade", [False, True])
def test_deleting_a_video_names_or_deletes_those_that_show_it(tmp_path, database_url, is_upgraded, cascade):
    site = Studio(tmp_path, database=database_url)
    first, middle, last = site.chain()
    unrelated = site.complete(extend(site.a, site.complete(animate(site.a, user=first))))
    assert ok(site.a.delete(f"/v1/videos/{middle}"))["shown_in"] == [last]
    if is_upgraded:
        site.upgrade_from_0018()
    showing = [last, ok(extend(site.a, last))["id"]]
    error_of(site.b.delete(f"/v1/videos/{first}?cascade=true"), 404)
    result = ok(site.root.delete(f"/v1/videos/{first}", params={"cascade": True} if cascade else {}))
    assert (result["shown_in"], result["deleted_videos"]) == (([], showing) if cascade else (showing, []))
    assert set(site.stored()) & {first, unrelated, *showing} == {unrelated, *result["shown_in"]}
    assert bool(site.traces(last)) != cascade
    site.endpoint.database.close()


@either_version
@pytest.mark.parametrize("cascade", [False, True])
def test_deleting_a_photo_names_only_the_tenants_own_videos(site, is_upgraded, cascade):
    enrol(site, new=ADA[0], other=ADA[1])
    first, *later = site.chain("new", "42")
    admins = site.complete(animate(site.root, "new", ok(site.a.get("/v1/identities/42"))["identity"]))
    unrelated = site.complete(animate(site.a, "other", "42"))
    ok(site.a.delete(f"/v1/videos/{first}"))
    if is_upgraded:
        site.upgrade_from_0018()
    result = ok(site.a.delete(PHOTO, params={"cascade": True} if cascade else {}))
    assert (result["deleted_videos" if cascade else "shown_in"], result["unlisted_videos"]) == (later, 1)
    assert site.stored() == ([unrelated] if cascade else [*later, admins, unrelated])


def test_an_interrupted_take_down_can_be_repeated_and_stays_in_force_after_a_restore(site):
    first, _, last = site.chain()
    site.back_up()
    with pytest.MonkeyPatch.context() as patch:
        refuse_removal(patch, last)
        error_of(site.a.delete(f"/v1/videos/{first}?cascade=true"), 503)
    assert site.stored() == site.traces(f"{first}-") == []
    error_of(site.b.delete(f"/v1/videos/{first}?cascade=true"), 404)
    ok(site.a.delete(f"/v1/videos/{first}?cascade=true"))
    assert site.traces(last) == []
    site.restore()
    assert site.stored() == site.traces(last) == []


def test_a_continuation_that_completes_during_a_take_down_is_deleted_too(site, monkeypatch):
    first = site.complete(animate(site.a))
    deny = MediaDeletion.take_down

    def continue_and_deny(*arguments):
        site.complete(extend(site.a, first))
        return deny(*arguments)

    monkeypatch.setattr(MediaDeletion, "take_down", continue_and_deny)
    assert len(ok(site.a.delete(f"/v1/videos/{first}?cascade=true"))["deleted_videos"]) == 1
    assert site.stored() == []


@either_version
def test_a_trace_leads_to_every_part_and_to_every_copy(site, is_upgraded):
    first, middle, last = site.chain()
    beginning = site.download(first)
    joined = site.download(last)
    photo_sha256 = storage.sha256_file(site.folder / "run/identities/ada/photo-0.png")
    if is_upgraded:
        site.upgrade_from_0018()
    for deleted in (middle, first, last):
        assert last in site.trace(beginning).partition("shown in")[2]
        ok(site.a.delete(f"/v1/videos/{deleted}"))
        rows = {line[:14].strip(): line[14:] for line in site.trace(joined).splitlines()}
        assert (rows["user"], rows["photo"]) == ("user-3", photo_sha256)
        for number, part in enumerate((first, middle), 1):
            assert rows[f"part {number}"].startswith(part)
            assert rows[f"part {number}"].endswith(f"ada@{site.endpoint.ada.version}, user user-{number}")


def test_command_line_continuations_lead_to_the_endpoints_video(site):
    def continued(video):
        return signed(encode_mp4(GREY, 8), DEMO, "version", earlier=video)

    first, _, last = site.chain()
    once = continued(site.download(last))
    with_hash_only = provenance.sign(
        encode_mp4(GREY, 8), replace(provenance.read(once).claim, parts=()), site.endpoint.signer
    )
    assert last in site.trace(with_hash_only, code=1), "earlier versions recorded only the source's hash"
    ok(site.a.delete(f"/v1/videos/{last}"))
    output = site.trace(continued(once), code=1)
    assert all(text in output for text in (first, last, "user-3", "`magicid generate`", "not proven"))
    assert not any(advice in output for advice in ("--root", "re-encoded"))
    assert "`magicid generate`" in site.trace(signed(encode_mp4(GREY, 8), DEMO, "version"), code=1)


@either_version
@pytest.mark.parametrize("headers", [KEY, {"x-stainless-retry-count": "1"}])
def test_a_retry_finds_its_video_after_the_source_is_deleted(site, is_upgraded, headers):
    first = site.complete(animate(site.a))
    joined = site.complete(extend(site.a, first, headers))
    ok(site.a.delete(f"/v1/videos/{first}"))
    if is_upgraded:
        site.upgrade_from_0018()
    assert ok(extend(site.a, first, headers))["id"] == joined
    error_of(extend(site.a, first, headers, user="another user"), 404)
    error_of(extend(site.b, first, headers), 404)
    ok(site.a.delete(f"/v1/videos/{joined}"))
    error_of(extend(site.a, first, headers), 404)


@either_version
def test_a_retry_finds_its_video_after_the_photo_is_replaced_or_deleted(site, is_upgraded):
    enrol(site, new=ADA[0], other=ADA[1])
    site.a.headers.update(KEY)
    video_id = site.complete(animate(site.a, "new", "42"))
    if is_upgraded:
        site.upgrade_from_0018()
    ok(site.a.put(PHOTO, content="another photo"))
    assert ok(animate(site.a, "new", "42"))["id"] == video_id
    ok(site.a.delete(PHOTO))
    assert ok(animate(site.a, "new", "42"))["id"] == video_id
    assert error_of(animate(site.a, "other", "42"), 422)["code"] == "idempotency_key_reused"


def test_a_continuation_uses_the_served_version_once_its_sources_is_deleted(site):
    first = site.complete(animate(site.a))
    older = site.endpoint.ada.version
    newer = publish(site.endpoint.run, "ada", "team-a", 2.0).version
    assert ok(extend(site.a, first))["lora_version"] == older
    pinned = ok(extend(site.a, first, KEY, model=f"{BASE}:ada@{older}"))
    adapters.delete(site.endpoint.run, "ada", older)
    assert ok(extend(site.a, first))["lora_version"] == newer
    assert error_of(extend(site.a, first, model=f"{BASE}:ada@{older}"), 404)["code"] == "model_not_found"
    assert ok(extend(site.a, first, KEY, model=f"{BASE}:ada@{older}"))["id"] == pinned["id"]


def test_the_model_gets_no_label_after_the_setting_is_turned_off(site):
    first = site.complete(animate(site.a))
    site.writer.visible_label = True
    partly_labelled = site.complete(extend(site.a, first))
    site.writer.visible_label = False
    ok(extend(site.a, partly_labelled))
    np.testing.assert_allclose(site.writer.last_frame(site.endpoint.claim().request.source), GREY[0], atol=10)
