"""An endpoint whose videos continue one another."""

from __future__ import annotations

import numpy as np
import pytest

from serve.replica.clip_writer import ClipWriter
from tests.serve.animation_bench import ADA, VERIFIED, AcceptAll, animate, extend
from tests.serve.backup.site import Site, magicid
from tests.serve.endpoint import BASE, BASE_SHA256, store_identity
from tests.serve.enrolment_bench import ok

GREY = np.full((13, 48, 48, 3), 128, np.uint8)
KEY = {"Idempotency-Key": "order-17"}
PHOTO = "/v1/identities/42/photos/new"


class Studio(Site):
    """An endpoint that completes each request with a grey clip."""

    def __init__(self, folder, **settings):
        super().__init__(folder, photo_checks=AcceptAll(), recipe="demo", base=BASE, **settings)
        store_identity(self.endpoint.run, "ada", ADA)
        self.writer = ClipWriter(self.endpoint.settings.clips_location, BASE_SHA256, self.endpoint.signer)

    def complete(self, response):
        ok(response)
        job = self.endpoint.claim()
        uri, digest = self.writer.write(job, GREY)
        self.endpoint.jobs.leases.complete(job.id, job.fence, video_uri=uri, video_sha256=digest, made=VERIFIED)
        return job.id

    def chain(self, *photo):
        first = self.complete(animate(self.a, *photo, user="user-1"))
        middle = self.complete(extend(self.a, first, user="user-2"))
        return first, middle, self.complete(extend(self.a, middle, user="user-3"))

    def upgrade_from_0018(self):
        with self.endpoint.database.session() as connection:
            for column in ("lineage", "body_sha256"):
                connection.exec_driver_sql(f"alter table jobs drop column {column}")
            for table in ("deletion_requests", "deferred_take_downs"):
                connection.exec_driver_sql(f"alter table {table} drop column signed_on_user")
            connection.exec_driver_sql("drop table webhook_secrets")
            connection.exec_driver_sql("update alembic_version set version_num = '0018'")
        self.endpoint.database.migrate()

    def stored(self):
        return [video["id"] for video in ok(self.root.get("/v1/videos?order=asc"))["data"]]

    def download(self, video_id):
        return self.a.get(f"/v1/videos/{video_id}/content").content

    def trace(self, data, code=0):
        (self.folder / "file.mp4").write_bytes(data)
        return magicid("admin", "trace", self.folder / "file.mp4", *self.settings, code=code)


@pytest.fixture
def site(tmp_path):
    return Studio(tmp_path)
