"""Thumbnails, avatars and the warnings of stored photos, with the face world's real face models.

The face world's people are cartoons. `bench.a` is the client of team-a, which owns the person "42" (`bench.get()`) and
ada, who has an adapter but no uploads. `bench.b` owns bruno, and `bench.root` is an admin. `store_identity` writes the
training job's own copies of a person's photos.
"""

from __future__ import annotations

import io
from unittest import mock

import numpy as np
import pytest
import sqlalchemy as sa
from PIL import Image

from magicid import recipe
from magicid.errors import StorageError
from serve.enrolment.photo_check import InProcessPhotoChecks
from serve.enrolment.thumbnails import SIDE_PX, encode_thumbnail
from serve.tables import enrolment_photos
from tests.people.images.encoded_photos import EXAMPLES, encoded
from tests.serve.endpoint import BASE, store_identity
from tests.serve.enrolment_bench import Bench, ok

CHECKS = InProcessPhotoChecks(recipe.load(BASE))
RED = np.full((90, 60, 3), (200, 0, 0), np.uint8)


@pytest.fixture
def bench(tmp_path):
    bench = Bench(tmp_path, CHECKS)
    bench.identity = bench.create(bench.a, photos=0)
    return bench


def upload(bench, name, example):
    return ok(bench.a.put(f"/v1/identities/42/photos/{name}", content=(EXAMPLES / example).read_bytes()))


def warnings(bench):
    return {photo["name"]: photo["code"] for photo in bench.get()["photos"] if photo["code"]}


def image(response):
    assert (response.status_code, response.headers["content-type"]) == (200, "image/jpeg"), response.text
    assert response.headers["cache-control"] == "no-store"
    return Image.open(io.BytesIO(response.content))


def error(response):
    return response.status_code, response.json()["error"]["code"]


def train(bench):
    for number in (1, 2, 3):
        upload(bench, f"{number}.png", f"dana/0{number}.png")
    ok(bench.a.post("/v1/identities/42/train"))
    bench.reconcile()
    store_identity(bench.endpoint.run, bench.identity, [RED])
    bench.finish(bench.identity)


def test_a_thumbnail_has_no_metadata_and_needs_the_owners_key(bench):
    exif = Image.Exif()
    exif[0x010F] = "SecretCam"
    photo = encoded(
        Image.open(EXAMPLES / "dana/01.png").convert("RGB"), "JPEG", exif=exif, comment="Secret", quality=95
    )
    url = ok(bench.a.put("/v1/identities/42/photos/me %23%3F.jpg", content=photo))["thumbnail_url"]
    assert bench.get()["photos"][0]["thumbnail_url"] == bench.get()["avatar_url"] == url
    response = bench.a.get(url)
    assert image(response).size == (SIDE_PX, SIDE_PX)
    assert [marker for marker, _ in image(response).applist] == ["APP0"], "only the JFIF header"
    assert b"Secret" in photo
    assert b"Secret" not in response.content
    assert bench.root.get(url).content == response.content
    bench.endpoint.tenants.grant("team-b", bench.identity)
    assert error(bench.b.get(url)) == (404, "identity_not_found")
    assert error(bench.a.get(url, headers={"Authorization": ""})) == (401, "invalid_api_key")


def test_a_thumbnail_is_replaced_and_deleted_with_its_photo_and_its_person(bench):
    first = upload(bench, "1.png", "dana/01.png")["thumbnail_url"]
    before = bench.a.get(first).content
    replaced = upload(bench, "1.png", "dana/02.png")["thumbnail_url"]
    assert replaced != first
    assert bench.a.get(replaced).content != before
    ok(bench.a.delete("/v1/identities/42/photos/1.png"))
    assert error(bench.a.get(replaced)) == (404, "photo_not_found")
    assert bench.get()["avatar_url"] is None

    url = upload(bench, "2.png", "dana/03.png")["thumbnail_url"]
    ok(bench.a.delete("/v1/identities/42"))
    assert error(bench.a.get(url)) == (404, "identity_not_found")
    with bench.endpoint.database.reading() as connection:
        assert connection.execute(sa.select(enrolment_photos)).all() == []


def test_a_deletion_that_the_storage_denies_can_be_repeated(bench):
    upload(bench, "1.png", "dana/01.png")
    (photo,) = bench.endpoint.photos.of(bench.identity)
    with mock.patch("magicid.storage.remove", side_effect=StorageError("access denied", "check the policy")):
        assert error(bench.a.delete("/v1/identities/42/photos/1.png")) == (503, "unavailable")
    ok(bench.a.delete("/v1/identities/42/photos/1.png"))
    assert not bench.run.has(photo.uri)


def test_the_database_accepts_writes_while_the_storage_removes_a_photo(bench, monkeypatch):
    upload(bench, "1.png", "dana/01.png")
    photos = bench.endpoint.photos
    monkeypatch.setattr("magicid.storage.remove", lambda _: upload(bench, "2.png", "dana/02.png"))
    ok(bench.a.delete("/v1/identities/42/photos/1.png"))
    assert [photo.name for photo in photos.of(bench.identity)] == ["2.png"]


@pytest.mark.parametrize("code", ["not_consented", "identity_blocked"])
def test_no_face_is_shown_after_a_withdrawal_or_a_block(bench, code):
    train(bench)
    url = bench.get()["avatar_url"]
    if code == "not_consented":
        ok(bench.a.put("/v1/identities/42/consent", json={"consent_status": "withdrawn"}))
    else:
        ok(bench.root.put(f"/v1/identities/{bench.identity}/block"))
    assert error(bench.a.get(url)) == error(bench.a.get(f"/v1/models/{BASE}:42/avatar")) == (403, code)
    assert bench.get()["avatar_url"] is None


def test_the_warning_moves_to_the_odd_photo_once_most_photos_agree(bench):
    assert upload(bench, "{wrong}.png", "bruno/01.png")["code"] is None
    assert upload(bench, "1.png", "dana/01.png")["code"] == "mixed_people"
    assert warnings(bench) == {"{wrong}.png": "mixed_people", "1.png": "mixed_people"}
    second = upload(bench, "2.png", "dana/02.png")
    assert (second["code"], second["odd_photos"]) == (None, ["{wrong}.png"])
    assert warnings(bench) == {"{wrong}.png": "odd_photo"}
    wrong, right, _ = bench.get()["photos"]
    assert "The photo {wrong}.png seems" in wrong["message"]
    assert bench.get()["avatar_url"] == right["thumbnail_url"]
    ok(bench.a.delete("/v1/identities/42/photos/{wrong}.png"))
    assert warnings(bench) == {}


def test_a_rejected_photo_does_not_get_the_thumbnail_of_the_photo_that_it_would_replace(bench):
    upload(bench, "1.png", "dana/01.png")
    line = ok(bench.a.put("/v1/identities/42/photos/1.png", content=encoded(Image.new("RGB", (1000, 1)), "PNG")))
    assert (line["accepted"], line["code"], line["thumbnail_url"]) == (False, "no_face", None)


def test_the_owner_of_a_manifests_person_gets_their_avatar(bench):
    url = f"/v1/models/{BASE}:ada/avatar"
    assert error(bench.a.get(url)) == error(bench.a.get(f"/v1/models/{BASE}/avatar")) == (404, "photo_not_found")
    store_identity(bench.endpoint.run, "ada", [RED])
    for client in (bench.a, bench.root):
        assert np.allclose(image(client.get(url)), RED[0, 0], atol=3)
    assert error(bench.b.get(url)) == (404, "model_not_found")
    bench.endpoint.tenants.grant("team-b", "ada")
    assert error(bench.b.get(url)) == (403, "not_the_owner")
    store_identity(bench.endpoint.run, "bruno", [RED])  # This record is team-a's, and the adapter is team-b's.
    assert error(bench.b.get(f"/v1/models/{BASE}:bruno/avatar")) == (404, "photo_not_found")


def test_photos_of_an_earlier_version_have_an_avatar_until_one_is_deleted(bench):
    train(bench)
    url = f"/v1/models/{BASE}:42/avatar"
    assert bench.a.get(url).content == bench.a.get(bench.get()["avatar_url"]).content
    with bench.endpoint.database.session() as connection:
        connection.execute(sa.update(enrolment_photos).values(thumbnail=None))
    assert bench.get()["avatar_url"] is None
    assert np.allclose(image(bench.a.get(url)), RED[0, 0], atol=3)
    ok(bench.a.delete("/v1/identities/42/photos/1.png"))
    assert error(bench.a.get(url)) == (404, "photo_not_found")
    assert image(bench.a.get(upload(bench, "2.png", "dana/02.png")["thumbnail_url"])).size == (SIDE_PX, SIDE_PX)


@pytest.mark.parametrize(("left", "top"), [(0, 0), (400, 100), (950, 250)])
def test_a_thumbnail_is_cropped_around_the_face(left, top):
    pixels = np.zeros((300, 1000, 3), np.uint8)
    pixels[top : top + 50, left : left + 50] = 255
    thumbnail = Image.open(io.BytesIO(encode_thumbnail(pixels, np.float32([left, top, left + 50, top + 50]))))
    assert np.mean(thumbnail) / 255 == pytest.approx((50 / 90) ** 2, abs=0.02)
