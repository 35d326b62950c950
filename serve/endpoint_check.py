"""The part of `magicid check` that reads an endpoint's database. It neither creates nor migrates that database."""

from __future__ import annotations

from contextlib import closing

from sqlalchemy.exc import SQLAlchemyError

from magicid.errors import StorageError
from magicid.operations.planning.findings import Finding
from serve.database import Database
from serve.records.webhook_secrets import WebhookSecrets
from serve.settings import load

_SUBJECT = "webhooks"


def check_endpoint(values: dict[str, str]) -> list[Finding]:
    """Return a warning if several tenants share the webhook secret, or if the database cannot be read.

    Args:
        values: The server settings that the user gave. Without any, the default database is read if it exists.

    Raises:
        RecipeError: A setting is invalid.
    """
    settings = load(values)
    problem = "the endpoint's database is missing or cannot be read"
    unreadable = [Finding("warning", _SUBJECT, problem, "give the server's data=FOLDER or database=URL")]
    if settings.missing_database_file:
        return unreadable if values else []
    try:
        with closing(Database(settings.database_url)) as database:
            warning = WebhookSecrets(database).sharing_warning()
    except (StorageError, SQLAlchemyError):
        return unreadable
    if warning is None:
        return []
    problem, action = warning
    if not settings.webhook_secret:  # The endpoint may get its secret from an environment that this process lacks.
        problem = f"if the endpoint has a webhook_secret: {problem}"
    return [Finding("warning", _SUBJECT, problem, action)]
