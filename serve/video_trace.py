"""Traces a file to the requests that created its parts, for `magicid admin trace`.

The file is identified by the video id in its signed C2PA metadata (the claim), or else by its hash or its watermarks.
Its *parts* are the earlier videos that it continues. docs/provenance.md says what each result proves.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from cryptography import x509

from magicid import storage
from magicid.adapters import provenance
from magicid.adapters._certificate_chain import is_authority
from magicid.adapters.certificates import CERTIFICATE_NAME, ProvenanceError
from magicid.videos._watermarks import CAVEAT, Mark, locate_marks
from serve.database import Database
from serve.records import origins, signers
from serve.records.origins import Origin
from serve.settings import ServeSettings

Row = tuple[str, str]
_PROOFS = {"stored_file": "yes: the file is the stored video", "signature": "yes: the endpoint signed the file"}


@dataclass(frozen=True)
class Trust:
    """The certificates that the operator has given.

    Attributes:
        signers: The fingerprints of the endpoint's own certificates, in addition to those on record.
        root, timestamp_root: PEM roots, as `provenance.read` takes them. A root never makes a signer the endpoint.
    """

    signers: Collection[str] = ()
    root: bytes | None = None
    timestamp_root: bytes | None = None


@dataclass(frozen=True)
class Trace:
    """The findings about a file, from which the text, the JSON and the exit code are all derived.

    Attributes:
        evidence: `stored_file` or `signature`, which prove the origin, or `claim`, `watermark` or `none`, which do not.
        problem: Why the origin is unknown or unproven, and what the operator can do.
        signed_by: The certificate that an unproven claim names.
        continued: When `magicid generate` continued the video, according to the claim.
    """

    evidence: str
    videos: Sequence[Origin] = ()
    problem: str | None = None
    watermarks: Sequence[Mark] = ()
    signed_by: str | None = None
    continued: str | None = None

    @property
    def is_authentic(self) -> bool:
        """Whether the evidence proves that the file is the endpoint's."""
        return self.evidence in _PROOFS

    def rows(self) -> Iterator[Row]:
        """Yield the findings as (name, text). Each watermark is followed by its videos."""
        authentic = _PROOFS.get(self.evidence, "not proven")
        for mark in self.watermarks:
            marked = [video for video in self.videos if video.video_id.startswith(f"video_{mark.digits}")]
            unknown = ": no video of this endpoint; a batch's or test clip's mark is its adapter's version"
            yield "watermark", mark.digits if marked else mark.digits + unknown
            yield from mark.rows()
            for video in marked:
                yield from _video_rows(video, authentic)
        for video in () if self.watermarks else self.videos:
            yield from _video_rows(video, authentic)
        if self.signed_by:
            yield "signed by", self.signed_by
        if self.continued:
            yield "continued", self.continued

    def to_json(self) -> dict[str, Any]:
        """Return the findings as JSON values."""
        return {"authentic": self.is_authentic} | asdict(self)


def own_certificates(settings: ServeSettings, named_file: str | None) -> set[str]:
    """Return the fingerprints in the files of the endpoint's settings, and in a file that the operator has named.

    Raises:
        MagicIDError: A file is unreadable, or holds no signer's certificate.
    """
    self_made = Path(settings.data, "certificate", CERTIFICATE_NAME)
    files = [file for file in (Path(settings.certificate), self_made) if file.is_file()]
    return {
        signers.fingerprint(certificate)
        for file in (*map(str, files), *([named_file] if named_file else []))
        for certificate in _signing_certificates(file)
    }


def _signing_certificates(file: str) -> list[x509.Certificate]:
    try:
        chain = x509.load_pem_x509_certificates(storage.read_bytes(file))
    except ValueError:
        chain = []
    if certificates := [each for each in chain if not is_authority(each)]:
        return certificates
    problem = f"{storage.public_name(file)} holds no signer's PEM certificate"
    raise ProvenanceError(problem, "give the endpoint's own certificate, and not the root that issued it")


def trace_file(database: Database, data: bytes, trust: Trust, watermarker: str = "") -> Trace:
    """Trace a video or its preview image.

    Raises:
        MagicIDError: A root certificate is not PEM, or the endpoint's `watermarker` cannot be loaded.
    """
    record = provenance.read(data, trust.root, trust.timestamp_root)
    claim = record.claim
    if origin := origins.find(database, storage.sha256_bytes(data), claim.video_id if claim else None):
        if origin.is_same_file:
            return Trace("stored_file", [origin])
        own_certificates = {*signers.recorded(database), *trust.signers}
        stamp_root = trust.root if trust.timestamp_root is None else trust.timestamp_root
        if record.state == provenance.VALID and provenance.names_certificate(data, own_certificates, stamp_root):
            return Trace("signature", [origin])
        return Trace("claim", [origin], _why_unproven(record), signed_by=_signer(record))
    if claim is None:
        return _trace_watermarks(database, locate_marks(data, watermarker))
    if claim.video_id:
        return Trace("none", [], f"this database has no video {claim.video_id}: another endpoint may have made it")
    for part in reversed(claim.known_parts):
        if origin := origins.find(database, part.sha256, part.video_id):
            continued = f"by `magicid generate` at {claim.created}, with adapter {claim.adapter_version}"
            problem = (
                "the file says that it continues this video, but the endpoint neither made nor signed the rest: "
                "compare the frames, and check who has access to the adapter's files"
            )
            return Trace("claim", [replace(origin, is_same_file=False)], problem, continued=continued)
    problem = "the file names no video of this endpoint, so a batch, `magicid generate` or an earlier version may have"
    return Trace("none", [], f"{problem} made it: `magicid provenance` shows its adapter")


def _why_unproven(record: provenance.Provenance) -> str:
    if record.state == provenance.VALID:
        return (
            "the signer's certificate is not on record as this endpoint's, and anyone can copy a video's id: "
            "if an earlier release of this endpoint used the certificate, give its PEM file as --signer"
        )
    if not record.is_only_expired:
        return "the file or its manifest was changed after it was signed, so the video's id may have been copied"
    if record.stamped_at:
        return "the signer's certificate has expired: give the time-stamp authority's root as --timestamp-root"
    return "the signer's certificate has expired without a time stamp"


def _signer(record: provenance.Provenance) -> str:
    vouching = "under --root" if record.trusted else "unverified"
    return f"{record.signed_by or 'unknown'}, serial number {record.serial_number or 'unknown'} ({vouching})"


def _trace_watermarks(database: Database, marks: list[Mark]) -> Trace:
    """Find each marked video. A joined video's parts carry their own marks, and are listed in their order."""
    if not marks:
        problem = "the file has neither a C2PA manifest of magicid nor a readable watermark"
        return Trace("none", [], f"{problem}: another program made it, or it was re-encoded")
    videos = [origin for mark in marks for origin in origins.find_by_prefix(database, mark.digits)]
    return Trace("watermark", videos, f"the file has no C2PA manifest of magicid, and {CAVEAT}", marks)


def _video_rows(origin: Origin, authentic: str) -> Iterator[Row]:
    yield "video", origin.video_id
    yield "tenant", origin.tenant
    yield "user", origin.user or "-"
    yield "models", " ".join(origin.models)
    yield "requested", datetime.fromtimestamp(origin.created_at, UTC).isoformat(timespec="seconds")
    yield "still stored", "yes" if origin.is_stored else "no"
    yield "authentic", authentic
    if origin.deleted_people:
        yield "deleted since", f"{' '.join(origin.deleted_people)}; another person may have such an id today"
    if origin.shown_in:
        yield "shown in", " ".join(origin.shown_in)
    if origin.lineage.photo_sha256:
        yield "photo", origin.lineage.photo_sha256
    for number, video in enumerate(origin.lineage.videos, 1):
        end = f" to frame {video.num_frames}" if video.num_frames else ""
        yield f"part {number}", f"{video.id}{end}, models {' '.join(video.models)}, user {video.user or '-'}"
