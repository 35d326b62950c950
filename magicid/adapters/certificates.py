"""Generate or load the key and certificates that sign C2PA provenance.

A certificate that magicid generates proves that clips come from the same source and were not modified, but only its
creator has a reason to trust it. For third parties, use a certificate from an authority that they trust, such as an
authority on C2PA's trust list or your organisation's own.
"""

from __future__ import annotations

import datetime
import os
import shutil
import tempfile
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from magicid.adapters._certificate_chain import find_chain_problem
from magicid.errors import MagicIDError
from magicid.storage._flushing import flush_parent, make_folder

CERTIFICATE_NAME = "certificate.pem"
KEY_NAME = "key.pem"
ROOT_NAME = "root.pem"
DEFAULT_SIGNER = "magicid"
_ROOT_SUBJECT = "magicid, self-made root"
_VALIDITY_YEARS = 10  # Without a time stamp, a signature is valid only as long as its certificate.
_CLOCK_SKEW = datetime.timedelta(hours=1)
_C2PA_CLAIM_SIGNING = x509.ObjectIdentifier("1.3.6.1.4.1.62558.2.1")
_CURVES = {"secp256r1": "es256", "secp384r1": "es384", "secp521r1": "es512"}


class ProvenanceError(MagicIDError):
    """Provenance cannot be signed because the certificate, its key or the media file is invalid."""


def make_files(folder: Path) -> None:
    """Create `certificate.pem`, `key.pem` (mode 0600) and `root.pem` in a new folder, unless they already exist.

    The operation is atomic. If several processes start at once, the files of the first process to finish are kept. The
    root's private key is discarded, so that it cannot sign anything else.

    Raises:
        ProvenanceError: The folder cannot be written.
    """
    if (folder / CERTIFICATE_NAME).exists():
        return
    try:
        make_folder(folder.parent)
        staging = Path(tempfile.mkdtemp(prefix=f".{folder.name}-", dir=folder.parent))
        try:
            for name, content in _generate_files().items():
                with open(os.open(staging / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                    file.write(content)
                    file.flush()
                    os.fsync(file.fileno())
            flush_parent(staging / CERTIFICATE_NAME)
            staging.rename(folder)
        except OSError:
            if not (folder / CERTIFICATE_NAME).exists():  # If the file exists, another process won the race.
                raise
        finally:
            shutil.rmtree(staging, ignore_errors=True)
        flush_parent(folder)
    except OSError as error:
        raise ProvenanceError(
            f"cannot create a certificate in {folder}: {error.strerror or error}", "make the folder writable and empty"
        ) from error


def load_files(certificate: Path, key: Path) -> tuple[str, bytes, bytes]:
    """Load a certificate chain, which must start with the signer's certificate, and its private key.

    Returns:
        The C2PA algorithm name (such as `es256`), the chain as PEM, and the secret key as PKCS #8 PEM.

    Raises:
        ProvenanceError: A file is missing or not PEM, a certificate is not currently valid or was not issued by the
            next one, or the key is password-protected, belongs to another certificate or has an unsupported type.
    """
    try:
        chain = x509.load_pem_x509_certificates(certificate.read_bytes())
    except (OSError, ValueError) as error:
        raise ProvenanceError(
            f"cannot read the certificate {certificate}: {_reason(error)}", "give a PEM file with the whole chain"
        ) from error
    try:
        private = load_pem_private_key(key.read_bytes(), password=None)
    except (OSError, ValueError, TypeError) as error:  # TypeError: it has a password
        # Do not chain the error: a parser's message could leak key material into the logs.
        problem = _reason(error) if isinstance(error, OSError) else "it is not a PEM key without password"
        raise ProvenanceError(f"cannot read the private key {key}: {problem}", "give its PEM file") from None
    leaf = chain[0]
    spki = (Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    if private.public_key().public_bytes(*spki) != leaf.public_key().public_bytes(*spki):
        raise ProvenanceError(
            f"the private key {key} does not match the certificate {certificate}",
            "use a matching key and chain, with the signer's certificate first in the chain",
        )
    if found := find_chain_problem(chain):
        problem, action = found
        raise ProvenanceError(f"in the certificate chain {certificate}, {problem}", action)
    match private:
        case ec.EllipticCurvePrivateKey() if private.curve.name in _CURVES:
            algorithm = _CURVES[private.curve.name]
        case rsa.RSAPrivateKey():
            algorithm = "ps256"
        case ed25519.Ed25519PrivateKey():
            algorithm = "ed25519"
        case _:
            raise ProvenanceError(
                f"the private key {key} has a type that C2PA does not support",
                "use EC P-256, P-384, P-521, RSA, Ed25519",
            )
    pem = b"".join(link.public_bytes(Encoding.PEM) for link in chain)
    return algorithm, pem, private.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def _reason(error: Exception) -> str:
    return (error.strerror if isinstance(error, OSError) else None) or type(error).__name__


def _generate_files() -> dict[str, bytes]:
    """Generate a C2PA signing certificate, its private key and its root certificate, as PEM bytes by file name."""
    root_key = ec.generate_private_key(ec.SECP256R1())
    key = ec.generate_private_key(ec.SECP256R1())
    root = (
        _certificate_builder(_ROOT_SUBJECT, root_key.public_key(), root_key.public_key())
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(key_cert_sign=True), critical=True)
        .sign(root_key, hashes.SHA256())
    )
    leaf = (
        _certificate_builder(DEFAULT_SIGNER, key.public_key(), root_key.public_key())
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(digital_signature=True), critical=True)
        # C2PA now requires the claim-signing usage; older readers know only email protection.
        .add_extension(
            x509.ExtendedKeyUsage([ExtendedKeyUsageOID.EMAIL_PROTECTION, _C2PA_CLAIM_SIGNING]), critical=False
        )
        .sign(root_key, hashes.SHA256())
    )
    return {
        ROOT_NAME: root.public_bytes(Encoding.PEM),
        KEY_NAME: key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
        CERTIFICATE_NAME: leaf.public_bytes(Encoding.PEM),
    }


def _certificate_builder(
    name: str, public: ec.EllipticCurvePublicKey, issuer: ec.EllipticCurvePublicKey
) -> x509.CertificateBuilder:
    now = datetime.datetime.now(datetime.UTC)
    issuer_id = x509.SubjectKeyIdentifier.from_public_key(issuer)
    return (
        x509.CertificateBuilder()
        .subject_name(_x509_name(name))
        .issuer_name(_x509_name(_ROOT_SUBJECT))
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(now + datetime.timedelta(days=365 * _VALIDITY_YEARS))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(issuer_id), critical=False)
    )


def _x509_name(name: str) -> x509.Name:
    organisation = x509.NameAttribute(NameOID.ORGANIZATION_NAME, DEFAULT_SIGNER)
    return x509.Name([organisation, x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _key_usage(*, digital_signature: bool = False, key_cert_sign: bool = False) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=digital_signature,
        key_cert_sign=key_cert_sign,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        crl_sign=False,
        encipher_only=False,
        decipher_only=False,
    )
