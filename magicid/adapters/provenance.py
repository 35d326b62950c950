"""Sign and read C2PA manifests, which mark a clip or image as AI-generated and name the model that made it.

A manifest names the generator, the base model, the adapter's version, which is a hash, and the endpoint's random id for
the video. It names no person, owner or prompt, because it travels with the clip and the person has not agreed to be
named. The operator can look these up from the version and the id.

This module contacts only the time-stamp authority that a signer names, if any. It checks no revocation and fetches no
remote manifest.
"""

from __future__ import annotations

import base64
import io
import json
from collections.abc import Collection
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import c2pa
import httpx
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from PIL import Image

import magicid
from magicid.adapters._certificate_chain import RENEW, earliest_expiry
from magicid.adapters._timestamps import authority_at
from magicid.adapters.certificates import CERTIFICATE_NAME, KEY_NAME, ProvenanceError, load_files, make_files
from magicid.errors import CERTIFICATE_EXPIRED, SigningUnavailable

VALID = "valid"
INVALID = "invalid"
NONE = "none"
_GENERATOR = "magicid"
_DIGITAL_SOURCES = "http://cv.iptc.org/newscodes/digitalsourcetype/"
_MADE_BY_AI = f"{_DIGITAL_SOURCES}trainedAlgorithmicMedia"
_AI_SOURCES = (_MADE_BY_AI, f"{_DIGITAL_SOURCES}compositeWithTrainedAlgorithmicMedia")
_BASE_SHA256 = "magicid.base_sha256"
_ADAPTER_VERSION = "magicid.adapter_version"
_VIDEO_ID = "magicid.video_id"
_SOURCE_KIND = "magicid.source_kind"
_SOURCE_SHA256 = "magicid.source_sha256"
_PARTS = "magicid.parts"
_UNTRUSTED = "signingCredential.untrusted"
_EXPIRED = "signingCredential.expired"
_SIGNER_TRUSTED = "signingCredential.trusted"
_STAMP_TRUSTED = "timeStamp.trusted"
_WATERMARKED = "c2pa.watermarked.unbound"  # It is unbound because no public service finds a manifest by the mark.
# C2PA's certificate policy allows claim signing together with e-mail protection or with document signing.
_KEY_USAGES = ("1.3.6.1.4.1.62558.2.1", "1.3.6.1.5.5.7.3.4", "1.3.6.1.5.5.7.3.36")
_SETTINGS: dict[str, Any] = {
    "builder": {"thumbnail": {"enabled": False}},
    "core": {"allowed_network_hosts": [], "decode_identity_assertions": False},
    "trust": {"trust_config": "\n".join(_KEY_USAGES)},
    "verify": {"remote_manifest_fetch": False, "ocsp_fetch": False, "verify_after_sign": True},
}


class _CertificateExpired(SigningUnavailable, ProvenanceError):
    code = CERTIFICATE_EXPIRED


@dataclass(frozen=True)
class Part:
    """A `photo` or an earlier `video` that a joined video contains, with its file's hash and its own claim's values."""

    kind: str
    sha256: str
    video_id: str | None = None
    adapter_version: str | None = None


@dataclass(frozen=True)
class Claim:
    """The statements that a C2PA manifest makes about a clip.

    Attributes:
        base: The base model's name.
        base_sha256: The hex SHA-256 of the base model's weights.
        adapter_version: The adapter's version, or several joined by `+`. None means that no adapter was used.
        created: The creation time in ISO 8601, with a time zone.
        generator: The generating software as `name/version`. None means this version of magicid.
        video_id: The video's id at the endpoint. None if no endpoint generated it, or an earlier version did.
        source_kind, source_sha256: `photo` or `video`, and the hash of the file that the clip starts from, if any.
        parts: What a video that `magicid generate` has joined contains, oldest first. An endpoint keeps this record in
            its database instead, under `video_id`.
        is_watermarked: Whether the manifest lists the action of embedding a watermark.
        has_unlisted_edits: Whether the file may have had further edits, such as a label, a resizing or a join.
    """

    base: str
    base_sha256: str
    adapter_version: str | None
    created: str
    generator: str | None = None
    video_id: str | None = None
    source_kind: str | None = None
    source_sha256: str | None = None
    parts: tuple[Part, ...] = ()
    # These describe one file. The claim of a video's thumbnail still equals that of the video.
    is_watermarked: bool = field(default=False, compare=False)
    has_unlisted_edits: bool = field(default=False, compare=False)

    @property
    def known_parts(self) -> tuple[Part, ...]:
        """The `parts`, or else the file that the clip starts from, if any."""
        source = (Part(self.source_kind, self.source_sha256),) if self.source_kind and self.source_sha256 else ()
        return self.parts or source


@dataclass(frozen=True)
class Provenance:
    """The result of reading a file's C2PA manifest.

    Attributes:
        state: `valid` if the file is unchanged since it was signed, `invalid` if the file or its manifest was changed
            or cannot be read, and `none` if it has no manifest.
        trusted: Whether the manifest is valid and the signer's certificate chains to the `root` that was passed to
            `read`. If not, anyone could have signed the file.
        ai_generated: Whether the manifest declares the content AI-generated.
        claim: What the manifest says about the clip, or None if it is unreadable or was not written by magicid. Rely on
            it only if `state` is `valid`.
        signed_by: The names in the signer's certificate.
        problems: Why the manifest is invalid, or where a remote manifest is stored.
        stamped_at: The time of the signature's time stamp in ISO 8601, or None if it has no readable one.
        is_only_expired: Whether the manifest is invalid only because its certificate has expired. The file is then
            unchanged, but no stamp of a trusted authority shows that it was signed in time.
        is_stamp_trusted: Whether the stamp chains to a given root, so that the manifest outlives its certificate.
        serial_number: The serial number of the signer's certificate in hexadecimal, or "" if it is unreadable.
    """

    state: str
    trusted: bool = False
    ai_generated: bool = False
    claim: Claim | None = None
    signed_by: str = ""
    problems: tuple[str, ...] = ()
    stamped_at: str | None = None
    is_only_expired: bool = False
    is_stamp_trusted: bool = False
    serial_number: str = ""


@dataclass(frozen=True)
class Signer:
    """The credentials that sign C2PA manifests.

    Attributes:
        algorithm: The C2PA name of the signing algorithm, such as `es256`.
        chain: The PEM certificate chain, starting with the signer's certificate.
        key: The signer's private key as PKCS #8 PEM.
        timestamp_url: The RFC 3161 authority that stamps every signature, which then stays verifiable after the
            certificate has expired. If it is empty, no authority is contacted. A user in the URL is sent with HTTP
            basic authentication, with the URL's password or else with $MAGICID_TIMESTAMP_PASSWORD.
    """

    algorithm: str
    chain: bytes
    key: bytes = field(repr=False)
    timestamp_url: str = field(default="", repr=False)  # It may contain a password.

    @property
    def expires_at(self) -> datetime:
        """The time at which the first of the chain's certificates expires."""
        return earliest_expiry(self.chain)

    @property
    def has_expired(self) -> bool:
        """Whether a certificate of the chain has expired."""
        return datetime.now(UTC) > self.expires_at

    def check_expiry(self) -> None:
        """Raise SigningUnavailable, with the code `certificate_expired`, if the chain has expired."""
        if self.has_expired:
            problem = f"the signing certificate's chain expired on {self.expires_at:%Y-%m-%d at %H:%M} UTC"
            raise _CertificateExpired(problem, RENEW)

    def probe(self) -> None:
        """Sign a small image, with a time stamp if an authority is set. Raises the errors of `sign`."""
        pixel = io.BytesIO()
        Image.new("L", (1, 1)).save(pixel, "PNG")
        sign(pixel.getvalue(), Claim("", "", None, "1970-01-01T00:00:00+00:00"), self)

    @classmethod
    def from_files(cls, certificate: str | Path, key: str | Path, timestamp_url: str = "") -> Signer:
        """Load a signer from two PEM files, and test it by signing an image. This does not contact the authority.

        Raises:
            ProvenanceError: A file is unreadable, the key does not match the certificate, a certificate of the chain
                is out of date or has another issuer than the next one, C2PA rejects them, or the URL is invalid.
        """
        if timestamp_url and not _is_http_url(timestamp_url):
            action = "give its RFC 3161 address, such as https://timestamp.example.com"
            raise ProvenanceError("the time-stamp authority's URL is not an HTTP or HTTPS URL", action)
        signer = cls(*load_files(Path(certificate), Path(key)))
        try:
            signer.probe()
        except ProvenanceError as error:
            action = "see C2PA's certificate profile: it must not be a CA or self-signed, and needs a listed key usage"
            raise ProvenanceError(f"the certificate {certificate} cannot sign: {error.problem}", action) from error
        return replace(signer, timestamp_url=timestamp_url)

    @classmethod
    def self_made(cls, folder: str | Path, timestamp_url: str = "") -> Signer:
        """Load a signer with a self-generated certificate from `folder`, creating the files on first use.

        The folder holds `certificate.pem`, `key.pem` (mode 0600) and `root.pem`. To verify a signed file, pass the
        contents of `root.pem` to `read`.

        Raises:
            ProvenanceError: The folder cannot be written or read.
        """
        make_files(Path(folder))
        return cls.from_files(Path(folder) / CERTIFICATE_NAME, Path(folder) / KEY_NAME, timestamp_url)


def sign(data: bytes, claim: Claim, signer: Signer) -> bytes:
    """Return an MP4, PNG, JPEG or WebP file with the signed claim embedded. Pictures and sound are not re-encoded.

    Raises:
        ProvenanceError: The file is damaged or in another format, or C2PA rejects the certificate.
        SigningUnavailable: The certificate has expired, or the signer's time-stamp authority returned no valid stamp.
            A silent authority is given up after 25 seconds. After a failure, this process does not contact the
            authority for the error's `retry_after_s`.
    """
    signer.check_expiry()
    embed = partial(_embed, data, _manifest(claim), signer)
    try:
        return authority_at(signer.timestamp_url).stamp(embed) if signer.timestamp_url else embed()
    except ProvenanceError, SigningUnavailable:
        signer.check_expiry()
        raise


def _manifest(claim: Claim) -> dict[str, Any]:
    name, _, version = (claim.generator or f"{_GENERATOR}/{magicid.__version__}").partition("/")
    parameters = {
        _BASE_SHA256: claim.base_sha256,
        _ADAPTER_VERSION: claim.adapter_version,
        _VIDEO_ID: claim.video_id,
        _SOURCE_KIND: claim.source_kind,
        _SOURCE_SHA256: claim.source_sha256,
        _PARTS: [asdict(part) for part in claim.parts] or None,
    }
    action = {
        "action": "c2pa.created",
        "when": claim.created,
        "digitalSourceType": _MADE_BY_AI,
        "softwareAgent": {"name": claim.base},
        "parameters": {key: value for key, value in parameters.items() if value is not None},
    }
    watermarking = [{"action": _WATERMARKED}] if claim.is_watermarked else []
    actions = {"actions": [action, *watermarking], "allActionsIncluded": not claim.has_unlisted_edits}
    return {
        "claim_generator_info": [{"name": name, "version": version}],
        # C2PA attributes only a created assertion to the signer. By default, an assertion is merely gathered.
        "assertions": [{"label": "c2pa.actions.v2", "created": True, "data": actions}],
    }


def _embed(data: bytes, manifest: dict[str, Any], signer: Signer, stamps_url: str | None = None) -> bytes:
    kind = _media_type(data)
    signed = io.BytesIO()
    # The only host that the library may contact is the local relay to the time-stamp authority.
    allowed_hosts = [urlsplit(stamps_url).netloc] if stamps_url else []
    settings = _SETTINGS | {"core": _SETTINGS["core"] | {"allowed_network_hosts": allowed_hosts}}
    try:
        info = c2pa.C2paSignerInfo(signer.algorithm, signer.chain, signer.key, stamps_url)
        credentials = c2pa.Signer.from_info(info)
        with (
            c2pa.Context.from_dict(settings, signer=credentials) as context,
            c2pa.Builder.from_json(manifest, context=context) as builder,
        ):
            builder.sign(kind, io.BytesIO(data), signed)
    except c2pa.C2paError as error:
        raise ProvenanceError(f"cannot sign provenance: {error}", "check the certificate and the file") from error
    return signed.getvalue()


def read(data: bytes, root: bytes | None = None, timestamp_root: bytes | None = None) -> Provenance:
    """Read and validate a file's C2PA manifest.

    Args:
        data: An MP4, PNG, JPEG or any other file that C2PA supports.
        root: PEM root certificates of signers. The result is `trusted` only if the signer's chains to one of them.
        timestamp_root: PEM root certificates of time-stamp authorities, which vouch for no signer. After the signer's
            certificate has expired, a manifest is valid only with a stamp under them. If None, `root` is used.

    Raises:
        ProvenanceError: `root` or `timestamp_root` is not PEM.
    """
    signer_roots = _roots(root)
    stamp_roots = signer_roots if timestamp_root is None else _roots(timestamp_root)
    try:
        validation = _validate(data, _anchors(manifest=signer_roots, tsa=stamp_roots))
    except c2pa.C2paError as error:
        absent = isinstance(error, c2pa.C2paError.ManifestNotFound)
        is_remote = str(error).startswith("Remote:")  # c2pa has no exception class for this case.
        problems = () if absent else (str(error),)
        return Provenance(NONE if absent or is_remote else INVALID, problems=problems)
    state, store, successes = validation
    is_valid = state in ("Valid", "Trusted")
    manifest = store.get("manifests", {}).get(store.get("active_manifest"), {})
    signature = manifest.get("signature_info", {})
    failures = [status for status in store.get("validation_status", []) if status["code"] != _UNTRUSTED]
    serial_number = str(signature.get("cert_serial_number", ""))
    return Provenance(
        state=VALID if is_valid else INVALID,
        trusted=state == "Trusted",
        ai_generated=any(action.get("digitalSourceType") in _AI_SOURCES for action in _actions(manifest)),
        claim=_claim(manifest),
        signed_by=", ".join(dict.fromkeys(filter(None, (signature.get("issuer"), signature.get("common_name"))))),
        problems=tuple(str(status.get("explanation") or status["code"]) for status in failures),
        stamped_at=signature.get("time"),
        is_only_expired={status["code"] for status in failures} == {_EXPIRED},
        is_stamp_trusted=_STAMP_TRUSTED in successes,
        serial_number=f"{int(serial_number):X}" if serial_number.isdecimal() else "",
    )


def names_certificate(data: bytes, fingerprints: Collection[str], timestamp_root: bytes | None = None) -> bool:
    """Return whether a file's manifest names one of these certificates, and no other under their roots, as its signer.

    This proves the signer only if `read` also finds the manifest valid.

    Args:
        fingerprints: The hex SHA-256 of each certificate's DER encoding.
        timestamp_root: PEM root certificates of time-stamp authorities. An expired certificate is recognised only with
            a stamp under them.

    Raises:
        ProvenanceError: `timestamp_root` is not PEM.
    """
    allowed = b"\n".join(base64.b64encode(bytes.fromhex(each)) for each in fingerprints).decode()
    anchors = [{"trust_kind": "manifest", "trust_anchors": "", "allowed_list": allowed}]
    anchors += _anchors(tsa=_roots(timestamp_root))
    try:
        return bool(allowed) and _SIGNER_TRUSTED in _validate(data, anchors).successes
    except c2pa.C2paError:
        return False


class _Validation(NamedTuple):
    """The library's state, its manifest store, and the codes of the active manifest's passed checks."""

    state: str | None
    store: dict[str, Any]
    successes: set[str]


def _validate(data: bytes, anchors: list[dict[str, str]]) -> _Validation:
    with (
        c2pa.Context.from_dict(_SETTINGS | {"trust": _SETTINGS["trust"] | {"anchors": anchors}}) as context,
        c2pa.Reader(None, io.BytesIO(data), context=context) as reader,
    ):
        store = json.loads(reader.json())
        passed = store.get("validation_results", {}).get("activeManifest", {}).get("success", [])
        return _Validation(reader.get_validation_state(), store, {status["code"] for status in passed})


def _anchors(**roots_by_kind: set[str]) -> list[dict[str, str]]:
    """Return c2pa's trust lists. The kind `manifest` vouches only for signers, and `tsa` only for time stamps."""
    return [
        {"trust_kind": kind, "trust_anchors": "".join(sorted(roots))} for kind, roots in roots_by_kind.items() if roots
    ]


def _action_lists(manifest: dict[str, Any]) -> list[dict[str, Any]]:
    return [each["data"] for each in manifest.get("assertions", []) if each["label"].startswith("c2pa.actions")]


def _actions(manifest: dict[str, Any]) -> list[dict[str, Any]]:
    return [action for listed in _action_lists(manifest) for action in listed.get("actions", [])]


def _claim(manifest: dict[str, Any]) -> Claim | None:
    """Extract magicid's claim from a C2PA manifest.

    Return None if the manifest does not have the structure that `sign` writes, as when another tool wrote it.
    """
    for action in _actions(manifest):
        try:
            parameters = action["parameters"]
            generator = manifest["claim_generator_info"][0]
            return Claim(
                base=str(action["softwareAgent"]["name"]),
                base_sha256=str(parameters[_BASE_SHA256]),
                adapter_version=str(parameters[_ADAPTER_VERSION]) if _ADAPTER_VERSION in parameters else None,
                created=str(action["when"]),
                generator=f"{generator['name']}/{generator['version']}",
                video_id=str(parameters[_VIDEO_ID]) if _VIDEO_ID in parameters else None,
                source_kind=str(parameters[_SOURCE_KIND]) if _SOURCE_KIND in parameters else None,
                source_sha256=str(parameters[_SOURCE_SHA256]) if _SOURCE_SHA256 in parameters else None,
                parts=tuple(map(_part, parameters.get(_PARTS, ()))),
                is_watermarked=any(each.get("action") == _WATERMARKED for each in _actions(manifest)),
                has_unlisted_edits=any(each.get("allActionsIncluded") is False for each in _action_lists(manifest)),
            )
        except KeyError, IndexError, TypeError:
            continue
    return None


def _part(stored: dict[str, Any]) -> Part:
    optional = {name: str(stored[name]) for name in ("video_id", "adapter_version") if stored[name]}
    return Part(str(stored["kind"]), str(stored["sha256"]), **optional)


def _media_type(data: bytes) -> str:
    if data[4:8] == b"ftyp":
        return "video/mp4"
    if data.startswith(b"\x89PNG\r\n\x1a\n"):
        return "image/png"
    if data.startswith(b"\xff\xd8\xff"):
        return "image/jpeg"
    if data[:4] == b"RIFF" and data[8:12] == b"WEBP":
        return "image/webp"
    raise ProvenanceError("this is neither an MP4 nor a PNG, JPEG or WebP", "sign one of these")


def _is_http_url(url: str) -> bool:
    try:
        httpx.URL(url)
        parts = urlsplit(url)
        return parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0 and " " not in url
    except ValueError, httpx.InvalidURL:
        return False


def _roots(pem: bytes | None) -> set[str]:
    """Return each certificate as PEM text. Raises ProvenanceError if the file is not PEM."""
    try:
        certificates = [] if pem is None else x509.load_pem_x509_certificates(pem)
    except ValueError:
        action = "give a file that begins with BEGIN CERTIFICATE"
        raise ProvenanceError("the root certificate is not PEM", action) from None
    return {certificate.public_bytes(Encoding.PEM).decode() for certificate in certificates}
