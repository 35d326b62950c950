"""A photo can be the request's whole body or the file of a multipart form.

`bench.a` is the client of the tenant that has enrolled the person "42". The photo check is a fake that needs no real
image. A caption should contain the class word, the noun that stands for the person in prompts.
"""

from __future__ import annotations

import pytest

from magicid import storage
from tests.serve.enrolment_bench import Bench, ok

URL = "/v1/identities/42/photos/1.jpg"
FILE = ("me.jpg", b"a photo\r\n--", "image/jpeg")
FORM = {"Content-Type": "multipart/form-data; boundary=x"}


@pytest.fixture(scope="module")
def bench(tmp_path_factory):
    bench = Bench(tmp_path_factory.mktemp("forms"), max_photo_bytes=1 << 21)
    bench.identity = bench.create(bench.a, photos=0)
    return bench


def stored(bench):
    (photo,) = bench.endpoint.photos.of(bench.identity)
    return storage.read_bytes(bench.run.path(photo.uri)), photo.caption


@pytest.mark.parametrize("field", ["file", "photo"])
def test_the_file_of_a_form_is_stored_unchanged(bench, field):
    response = ok(bench.a.put(URL, files={field: FILE}, data={"caption": f"a person with a {field}"}))
    assert (response["name"], response["bytes"]) == ("1.jpg", len(FILE[1]))
    assert stored(bench) == (FILE[1], f"a person with a {field}")


def test_a_bare_photo_that_is_declared_as_a_form_is_accepted(bench):
    assert ok(bench.a.put(URL, content=b"GIF89a", headers=FORM, params={"caption": "a person"}))["accepted"]
    assert stored(bench) == (b"GIF89a", "a person")


def test_a_caption_without_the_class_word_has_a_warning_until_it_is_corrected(bench):
    word = bench.get()["class_word"]
    uploaded = ok(bench.a.put(URL, content=b"a photo", params={"caption": "[trigger] smiles"}))
    for photo in (uploaded, *bench.get()["photos"]):
        assert (photo["accepted"], photo["code"]) == (True, "caption_lacks_class_word")
        assert f'"{word}"' in photo["message"]
    for caption in (f"{word.title()} at home", "a {class_word} smiles", ""):
        assert ok(bench.a.put(URL, content=b"a photo", params={"caption": caption}))["code"] is None


def test_a_captions_message_names_all_of_its_problems(bench):
    photo = ok(bench.a.put(URL, content=b"a photo", params={"caption": "a {class_word} with red hair"}))
    assert (photo["accepted"], photo["code"]) == (True, "caption_describes_person")
    assert "(hair)" in photo["message"]
    assert "says nothing about the scene" in photo["message"]


def test_a_form_has_the_size_limit_of_a_photo(bench):
    assert ok(bench.a.put(URL, files={"file": bytes(2_000_000)}))["bytes"] == 2_000_000
    assert bench.a.put(URL, files={"file": bytes(1 << 21)}).json()["error"]["code"] == "body_too_large"


@pytest.mark.parametrize(
    ("request_options", "reason"),
    [
        ({"files": {"file": (None, b"a photo")}}, "the form has 0 files: send one file part that has a filename"),
        ({"files": {"file": (None, b"\xff" * 1_500_000)}}, "send one file part that has a filename"),
        ({"files": {"a": FILE, "b": FILE}}, "the form has 2 files"),
        ({"files": [("file", FILE)] * 50}, "Too many files"),
        ({"files": {"file": FILE}, "data": {"title": "me"}}, "title: the form has no such field"),
        ({"files": {"file": FILE}, "data": {"caption": "a\0"}}, "caption: "),
        ({"files": {"file": FILE}, "data": {"caption": "a" * 100_000}}, "caption: "),
        ({"content": b"--x", "headers": {"Content-Type": "multipart/form-data"}}, "boundary"),
        ({"content": b"no form", "headers": FORM}, "multipart"),
        (
            {"content": b'--x\r\nContent-Disposition: form-data; name="f"; filename="f"\r\n\r\ncut', "headers": FORM},
            "the form has 0 files",
        ),
    ],
)
def test_a_bad_form_is_rejected_with_the_reason(bench, request_options, reason):
    response = bench.a.put(URL, **request_options)
    assert response.status_code == 400, response.text
    assert reason in response.json()["error"]["message"]


def test_the_schema_offers_both_bodies_and_enumerates_the_statuses(bench):
    document = ok(bench.a.get("/openapi.json"))
    for route in ("photos/{name}", "verification"):
        content = document["paths"]["/v1/identities/{identity_id}/" + route]["put"]["requestBody"]["content"]
        assert content["application/octet-stream"]["schema"]["format"] == "binary"
        if route != "verification":  # serve.api.openapi says why that route lists only one body.
            assert content["multipart/form-data"]["schema"]["required"] == ["file"]
    fields = document["components"]["schemas"]["Identity"]["properties"]
    assert fields["status"]["enum"] == ["created", "queued", "training", "ready", "failed", "cancelled"]
    assert fields["consent_status"]["enum"] == ["granted", "withdrawn"]
