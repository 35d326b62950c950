"""Finds out whether a bucket keeps the content of the objects that are removed or overwritten in it."""

from __future__ import annotations

from magicid.storage._file_access import PROBE, REMOVE_ACTION
from magicid.storage.connection import S3, call_with_retries, open_fs, protocols_of
from magicid.storage.locations import join

EXPIRE_ACTION = "delete its old versions, or let a lifecycle rule for noncurrent versions expire them"
_GCS = frozenset({"gs", "gcs"})


def keeps_old_versions(folder: str) -> bool:
    """Return whether a folder is in an S3 or GCS bucket with versioning. GCS's soft deletion does not count.

    The function writes and removes a probe, because reading the bucket's settings would need a further permission. On
    S3, this also detects a suspended versioning, which keeps the earlier versions.

    Raises:
        StorageError: The bucket is unavailable, or denies the removal.
    """
    probe = join(folder, f"{PROBE}-versions")
    fs, path = open_fs(probe)
    bucket, _, key = path.partition("/")

    def ask_s3() -> bool:
        fs.pipe_file(path, b"")
        return bool(fs.call_s3("delete_object", Bucket=bucket, Key=key).get("DeleteMarker"))

    def ask_gcs() -> bool:
        fs.pipe_file(path, b"")
        fs.call("DELETE", "b/{}/o/{}", bucket, key)
        versions = fs.call("GET", "b/{}/o", bucket, prefix=key, versions="true", json_out=True).get("items", [])
        return any("timeDeleted" in version for version in versions)

    if not S3.isdisjoint(protocols_of(fs)):
        return call_with_retries("remove", probe, REMOVE_ACTION, ask_s3)
    return not _GCS.isdisjoint(protocols_of(fs)) and call_with_retries("remove", probe, REMOVE_ACTION, ask_gcs)
