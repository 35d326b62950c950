"""Checks that a resumed batch of videos has the same settings as the job that started it.

The settings that affect all videos are stored in the output folder (the destination). A forgotten option therefore
raises an error instead of changing the videos.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from cryptography import x509
from cryptography.x509.oid import NameOID

from magicid import storage
from magicid.adapters import certificates, provenance
from magicid.errors import MagicIDError
from magicid.videos._delivery.destination import Destination
from magicid.videos._delivery.inventory import Inventory
from magicid.videos._generation.safeguards import Safeguards
from magicid.videos.moderation import policy

_OPTIONS_FILE = "options.json"
_SAFEGUARDS_FILE = "safeguards.json"
_UNHASHED_POLICY_KEYS: dict[str, Any] = {
    "service": {"timeout_s", "max_parallel"},
    "text": {"__all__": {"source"}},
    "image": {"__all__": {"source"}},
}


@dataclass(frozen=True)
class FixedSettings:
    """The settings that a resumed job must repeat. Other options, such as those that save memory, may change.

    Attributes:
        options: The command-line options that change every video.
        policy: A hash of the moderation policy's rules. It is empty without moderation.
        signer: The names in the certificate, which a renewal keeps. It is empty for a throwaway certificate.
        is_stamped: Whether signatures get a time stamp. The authority may change.
    """

    options: list[str]
    policy: str
    signer: str
    is_stamped: bool

    @classmethod
    def from_options(
        cls, overrides: Mapping[str, Any], safeguards: Safeguards, *, has_certificate: bool
    ) -> FixedSettings:
        """Return a job's settings. Raises MagicIDError if its policy cannot be loaded."""
        switches = {"--moderation": safeguards.moderation, "--visible-label": safeguards.visible_label}
        if marking := safeguards.marking:
            switches |= {"--watermark": True, f"--watermarker={marking.path}": marking.path}
        sampling = [f"--{key}={value}" for key, value in overrides.items() if key.startswith(("sampling.", "fast."))]
        return cls(
            sorted([*map(storage.public_text, sampling), *(name for name, is_on in switches.items() if is_on)]),
            _policy_hash(safeguards.moderation) if safeguards.moderation else "",
            _certificate_names(safeguards.signer.chain) if has_certificate else "",
            bool(safeguards.signer.timestamp_url),
        )

    def check(self, destination: Destination, inventory: Inventory) -> list[str]:
        """Return warnings, or raise MagicIDError if the destination holds results of other settings."""
        if not inventory.videos:
            return []
        started = f"{storage.public_name(destination.location)} was started with"
        options = _read_state(destination, _OPTIONS_FILE)
        if options not in (None, self.options):
            before, now = (" ".join(each) or "the default options" for each in (options, self.options))
            action = "repeat the earlier options, or choose another --out"
            raise MagicIDError(f"{started} {before}, but this job has {now}", action)

        stored = _read_state(destination, _SAFEGUARDS_FILE) or {"signer": _signer_of_a_video(destination, inventory)}
        if stored.get("policy", self.policy) != self.policy:
            action = "give the earlier policy as --moderation, or choose another --out"
            raise MagicIDError(f"{started} another moderation policy", action)
        if stored["signer"] not in ("", self.signer):
            now = f"one of {self.signer}" if self.signer else "none"
            action = "give that certificate or its renewal as --certificate, or choose another --out"
            raise MagicIDError(f"{started} a certificate of {stored['signer']}, but this job has {now}", action)
        if stored.get("is_stamped") and not self.is_stamped:
            action = "give an authority as --timestamp-url, or choose another --out"
            raise MagicIDError(f"{started} time stamps, but this job has none", action)

        warnings = []
        if self.policy and "policy" not in stored:
            warnings.append("The earlier videos' moderation policy was not recorded, and they are not checked again.")
        if self.signer and not stored["signer"]:
            warnings.append("The earlier videos keep their self-signed certificate. To sign all, choose another --out.")
        if self.is_stamped and not stored.get("is_stamped"):
            warnings.append("The earlier videos have no time stamp. To stamp all, choose another --out.")
        return warnings

    def store(self, destination: Destination) -> None:
        """Record the settings for `check`. Raises StorageError."""
        storage.write_json(destination.state.path(_OPTIONS_FILE), self.options)
        safeguards = {"policy": self.policy, "signer": self.signer, "is_stamped": self.is_stamped}
        storage.write_json(destination.state.path(_SAFEGUARDS_FILE), safeguards)


def _read_state(destination: Destination, name: str) -> Any:
    file = destination.state.path(name)
    return storage.read_json(file) if storage.exists(file) else None


def _policy_hash(location: str) -> str:
    return storage.sha256_json(policy.load(location).model_dump(exclude=_UNHASHED_POLICY_KEYS, exclude_defaults=True))


def _certificate_names(chain: bytes) -> str:
    """Return a certificate's organisation and common name, in the form of `Provenance.signed_by`."""
    subject = x509.load_pem_x509_certificates(chain)[0].subject
    fields = (NameOID.ORGANIZATION_NAME, NameOID.COMMON_NAME)
    names = [str(each.value) for field in fields for each in subject.get_attributes_for_oid(field)[-1:]]
    return ", ".join(dict.fromkeys(names)) or subject.rfc4514_string()


def _signer_of_a_video(destination: Destination, inventory: Inventory) -> str:
    """Return the signer of a destination of 0.6.0, which only its videos record."""
    path = next((video.copies[0] for video in inventory.videos.values() if video.copies), None)
    names = provenance.read(storage.read_bytes(destination.path(path))).signed_by if path else ""
    return "" if names == certificates.DEFAULT_SIGNER else names
