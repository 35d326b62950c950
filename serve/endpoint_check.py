"""The part of `magicid check` that reads an endpoint's database and certificate. It creates and migrates nothing."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from cryptography import x509
from sqlalchemy.exc import SQLAlchemyError

from magicid.adapters._certificate_chain import RENEW, earliest_expiry, expiry_warning, find_chain_problem
from magicid.adapters.certificates import CERTIFICATE_NAME
from magicid.errors import StorageError
from magicid.operations.planning.findings import Finding
from serve.database import Database
from serve.records.webhook_secrets import WebhookSecrets
from serve.settings import ServeSettings, load

_SUBJECT = "webhooks"


def check_endpoint(values: dict[str, str]) -> list[Finding]:
    """Return warnings about the signing certificate and the webhook secret, or that they cannot be checked.

    Args:
        values: The server settings that the user gave. Without any, the default database is read if it exists.

    Raises:
        RecipeError: A setting is invalid.
    """
    settings = load(values)
    expects_database = bool(values.keys() - {"certificate", "private_key"})
    return [*_check_certificate(settings), *_check_webhooks(settings, expects_database=expects_database)]


def _check_certificate(settings: ServeSettings) -> list[Finding]:
    """Warn if the chain is broken or expires soon. This needs no private key."""
    file = Path(settings.certificate or Path(settings.data, "certificate", CERTIFICATE_NAME))
    try:
        pem = file.read_bytes()
        found = find_chain_problem(x509.load_pem_x509_certificates(pem))
    except OSError, ValueError:
        unreadable = Finding("warning", "certificate", f"{file} cannot be read", "give a PEM file with the whole chain")
        return [unreadable] if settings.certificate else []
    problem, action = found or (expiry_warning(earliest_expiry(pem)), RENEW)
    return [Finding("warning", "certificate", problem, action)] if problem else []


def _check_webhooks(settings: ServeSettings, *, expects_database: bool) -> list[Finding]:
    problem = "the endpoint's database is missing or cannot be read"
    unreadable = [Finding("warning", _SUBJECT, problem, "give the server's data=FOLDER or database=URL")]
    if settings.missing_database_file:
        return unreadable if expects_database else []
    try:
        with closing(Database(settings.database_url)) as database:
            warning = WebhookSecrets(database).sharing_warning()
    except StorageError, SQLAlchemyError:
        return unreadable
    if warning is None:
        return []
    problem, action = warning
    if not settings.webhook_secret:  # The endpoint may get its secret from an environment that this process lacks.
        problem = f"if the endpoint has a webhook_secret: {problem}"
    return [Finding("warning", _SUBJECT, problem, action)]
