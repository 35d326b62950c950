"""Checks the dates and issuers of a signing certificate's chain, and warns before it expires."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from itertools import pairwise

from cryptography import x509
from cryptography.exceptions import InvalidSignature

WARNING_PERIOD = timedelta(days=30)  # The alert MagicidCertificateExpires uses the same period.
RENEW = "renew it; if magicid generated it, move its folder away"


def find_chain_problem(chain: list[x509.Certificate]) -> tuple[str, str] | None:
    """Return why verifiers would not trust a chain, as the end of a sentence, and the next action, or else None."""
    now = datetime.now(UTC)
    for link in chain:
        start = link.not_valid_before_utc
        end = link.not_valid_after_utc
        if not start <= now <= end:
            return f"{_name(link)} is valid from {start:%Y-%m-%d} to {end:%Y-%m-%d} only", RENEW
    for link, issuer in pairwise(chain):
        if not _has_issued(issuer, link):
            problem = f"{_name(link)} was not issued by the next certificate, {_name(issuer)}"
            return problem, "follow each certificate with the current certificate of the authority that issued it"
    return None


def earliest_expiry(pem: bytes) -> datetime:
    """Return the time at which the first of a PEM chain's certificates expires."""
    return min(link.not_valid_after_utc for link in x509.load_pem_x509_certificates(pem))


def expiry_warning(expires_at: datetime) -> str:
    """Return a warning if a chain expires within `WARNING_PERIOD`, and otherwise an empty string."""
    is_near = expires_at - datetime.now(UTC) < WARNING_PERIOD
    return f"the signing certificate's chain expires on {expires_at:%Y-%m-%d at %H:%M} UTC" if is_near else ""


def is_authority(certificate: x509.Certificate) -> bool:
    """Return whether a certificate may issue others."""
    try:
        return certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except x509.ExtensionNotFound:  # Only old roots, of version 1, may lack the extension.
        return certificate.version is x509.Version.v1


def _has_issued(issuer: x509.Certificate, link: x509.Certificate) -> bool:
    try:
        link.verify_directly_issued_by(issuer)
        return is_authority(issuer)
    except InvalidSignature, ValueError, TypeError:
        return False


def _name(link: x509.Certificate) -> str:
    return repr(link.subject.rfc4514_string())
