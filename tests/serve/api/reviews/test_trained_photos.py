"""A review shows the photos that were trained on, and says so if they have changed.

The enrolled person 42 was trained on the uploads 0.jpg to 2.jpg, whose copies are photo-0.png to photo-2.png.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import sqlalchemy as sa

from magicid import storage
from magicid.adapters import revisions
from magicid.runs.directory import identity_uri
from magicid.schema import Identity
from serve.tables import enrolment_photos
from tests.serve.endpoint import BASE, store_identity
from tests.serve.enrolment_bench import Bench, ok

PHOTOS = "/v1/identities/42/photos"


class Trained(Bench):
    def __init__(self, folder):
        super().__init__(folder)
        self.identity = self.enrol(self.a)
        store_identity(self.run.location, self.identity, [np.zeros((64, 64, 3), np.uint8)] * 3)
        self.set_originals([f"photo {number}" for number in range(3)])
        self.model = f"/v1/models/{BASE}:{self.identity}@{self.finish(self.identity)}"

    def set_originals(self, contents):
        hashes = [storage.sha256_bytes(content.encode()) for content in contents]
        person = replace(self.run.identity(self.identity), originals=hashes)
        self.run.write(identity_uri(self.identity), [person], Identity)

    def review(self):
        """Return the numbers of the listed copies, which must be the only ones that are served, and the notice."""
        with self.endpoint.database.session() as connection:  # The fake photo check makes no thumbnails.
            connection.execute(sa.update(enrolment_photos).values(thumbnail=b"JPEG"))
        listed = ok(self.root.get(f"{self.model}/test-clips"))
        statuses = [self.root.get(f"{self.model}/training-photos/photo-{each}.png").status_code for each in range(3)]
        served = [number for number, status in enumerate(statuses) if status == 200]
        assert [url.rpartition("/")[2] for url in listed["photo_urls"]] == [f"photo-{each}.png" for each in served]
        assert listed["photos_changed"] == (listed["photos_notice"] is not None)
        return served, listed["photos_notice"]


@pytest.fixture
def bench(tmp_path):
    return Trained(tmp_path)


@pytest.mark.parametrize("has_originals", [True, False])
def test_an_added_photo_is_announced_but_not_shown(bench, has_originals):
    if not has_originals:
        bench.set_originals([])
    assert bench.review() == ([0, 1, 2], None)
    ok(bench.a.put(f"{PHOTOS}/later.jpg", content="a later photo"))
    served, notice = bench.review()
    assert served == [0, 1, 2]
    assert "have changed since the training" in notice


def test_deleted_and_replaced_photos_stay_hidden(bench):
    ok(bench.a.delete(f"{PHOTOS}/1.jpg"))
    served, notice = bench.review()
    assert served == [0, 2]
    assert notice.startswith("1 of the 3 training photos is hidden")
    ok(bench.a.put(f"{PHOTOS}/0.jpg", content="another photo"))
    served, notice = bench.review()
    assert served == [2]
    assert notice.startswith("2 of the 3 training photos are hidden")


@pytest.mark.parametrize(("originals", "expected"), [([], []), (["photo 0", "photo 1", "photo 2", "photo 2"], [2])])
def test_a_copy_is_hidden_if_it_may_be_that_of_a_replaced_photo(bench, originals, expected):
    bench.set_originals(originals)
    ok(bench.a.put(f"{PHOTOS}/1.jpg", content="another photo"))
    assert bench.review()[0] == expected


def test_changed_uploads_never_stand_in_for_missing_copies(bench):
    storage.remove(bench.run.path(identity_uri(bench.identity)))
    ok(bench.a.put(f"{PHOTOS}/later.jpg", content="a later photo"))
    served, notice = bench.review()
    assert served == []
    assert "have changed" in notice


@pytest.mark.parametrize(
    ("later", "is_announced"),
    [({"number": 2}, True), ({"number": 2, "continues": "a" * 64}, False), ({"number": 3, "keeps_sft": True}, True)],
)
def test_a_later_training_that_may_have_other_photos_is_announced(bench, later, is_announced):
    revisions.write(bench.run, bench.identity, revisions.Revision(**later))
    assert ("a later training" in (bench.review()[1] or "")) == is_announced
