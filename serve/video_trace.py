"""Traces a file to the requests that created its parts, for `magicid admin trace`.

The file is identified by the video id in its signed C2PA metadata (the claim), or else by its hash or its watermarks.
Its *parts* are the earlier videos that it continues.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime

from magicid import storage
from magicid.adapters import provenance
from magicid.videos._watermarks import CAVEAT, find_marks
from serve.database import Database
from serve.records import origins
from serve.records.deletion import cascade
from serve.records.deletion.record import video_key
from serve.records.origins import Origin

Rows = list[tuple[str, str]]


@dataclass(frozen=True)
class Trace:
    """The findings about a file as (name, value), and why its origin is unknown or unproven, if it is."""

    rows: Rows
    problem: str | None = None


def trace_file(database: Database, data: bytes, root: bytes | None, watermarker: str = "") -> Trace:
    """Trace a video or its preview image.

    Raises:
        MagicIDError: The endpoint's `root` certificate is not PEM, or its `watermarker` cannot be loaded.
    """
    record = provenance.read(data, root)
    claim = record.claim
    if origin := origins.find(database, storage.sha256_bytes(data), claim.video_id if claim else None):
        if origin.is_same_file:
            return Trace(_describe(database, origin, "yes: the file is the stored video"))
        if record.state == provenance.VALID and record.trusted:
            return Trace(_describe(database, origin, "yes: the endpoint signed the file"))
        problem = "the file was changed, or its signer is unknown: give the endpoint's certificate as --root"
        if record.is_only_expired:
            problem = "the signer's certificate has expired"
            problem += (
                ": add the time-stamp authority's root to --root" if record.stamped_at else " without a time stamp"
            )
        return Trace(_describe(database, origin, "not proven"), problem)
    if claim is None:
        return _trace_watermarks(database, find_marks(data, watermarker))
    if claim.video_id:
        return Trace([], f"this database has no video {claim.video_id}: another endpoint may have made it")
    for part in reversed(claim.known_parts):
        if origin := origins.find(database, part.sha256, part.video_id):
            continued = ("continued", f"by `magicid generate` at {claim.created}, with adapter {claim.adapter_version}")
            problem = (
                "the file says that it continues this video, but the endpoint neither made nor signed the rest: "
                "compare the frames, and check who has access to the adapter's files"
            )
            return Trace([*_describe(database, origin, "not proven"), continued], problem)
    problem = "the file names no video of this endpoint, so `magicid generate` or an earlier version made it"
    return Trace([], f"{problem}: `magicid provenance` shows its adapter")


def _trace_watermarks(database: Database, marks: list[str]) -> Trace:
    """Describe each marked video. A joined video's parts carry their own marks, and are listed in their order."""
    if not marks:
        problem = "the file has neither a C2PA manifest of magicid nor a readable watermark"
        return Trace([], f"{problem}: another program made it, or it was re-encoded")
    rows: Rows = []
    for digits in marks:
        found = origins.find_by_prefix(database, digits)
        unknown = ": no video of this endpoint; a batch's or test clip's mark is its adapter's version"
        rows.append(("watermark", digits if found else digits + unknown))
        for origin in found:
            rows += _describe(database, origin, "not proven")
    return Trace(rows, f"the file has no C2PA manifest of magicid, and {CAVEAT}")


def _describe(database: Database, origin: Origin, authentic: str) -> Rows:
    rows = [
        ("video", origin.video_id),
        ("tenant", origin.tenant),
        ("user", origin.user or "-"),
        ("models", " ".join(origin.models)),
        ("requested", datetime.fromtimestamp(origin.created_at, UTC).isoformat(timespec="seconds")),
        ("still stored", "yes" if origin.is_stored else "no"),
        ("authentic", authentic),
    ]
    with database.reading() as connection:
        showing = cascade.find_videos(connection, video_key(origin.video_id), origin.identity_id, origin.video_id)
    if showing:
        rows.append(("shown in", " ".join(job.id for job in showing)))
    if origin.lineage.photo_sha256:
        rows.append(("photo", origin.lineage.photo_sha256))
    for number, video in enumerate(origin.lineage.videos, 1):
        end = f" to frame {video.num_frames}" if video.num_frames else ""
        rows.append((f"part {number}", f"{video.id}{end}, models {' '.join(video.models)}, user {video.user or '-'}"))
    return rows
