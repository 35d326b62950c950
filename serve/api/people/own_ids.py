"""Lets a tenant name an enrolled person by their own `id` wherever a model name or a video request takes an identity.

A published identity that the key may use takes precedence over an own id with the same spelling, so that no working
model name changes its meaning. The enrolled person is then named by the generated id.
"""

from __future__ import annotations

from magicid.utils import ids
from serve.api.call import Call
from serve.catalog import UnknownModel
from serve.schema import Target


def identity_id(call: Call, name: str) -> str:
    """Return the generated id if `name` is the caller's own id for an enrolled person, and otherwise `name`."""
    parts = call.context.parts
    published = parts.catalog.published
    enrolment = None if ids.is_enrolled(name) else parts.enrolments.find(name, call.tenant.name)
    if enrolment is None:
        return name
    # Only a spelling from the database may become a path. Any other one is compared with the list of all folders.
    stored = next((each for each in (enrolment.name, ids.key(enrolment.name)) if each == name), None)
    may_be_published = stored is None or published.has_folder(stored)
    return name if may_be_published and published.person(name, call.tenant).versions else enrolment.identity_id


def resolve(call: Call, model: str, *, draw: float) -> Target:
    """Resolve a model name as `Catalog.resolve` does, but accept the caller's own id in place of `<identity>`.

    Raises:
        UnknownModel: The model does not exist, the key may not use it, or the enrolled person has no such version.
    """
    catalog = call.context.parts.catalog
    prefix = f"{call.context.base}:"
    name, at, reference = model.removeprefix(prefix).partition("@")
    generated_id = identity_id(call, name) if model.startswith(prefix) else name
    if generated_id == name:
        return catalog.resolve(model, call.tenant, draw=draw)
    try:
        return catalog.resolve(f"{prefix}{generated_id}{at}{reference}", call.tenant, draw=draw)
    except UnknownModel:
        missing = f"no version or alias {reference[:200]!r}" if at else "no trained version to serve"
        action = f"GET /v1/identities/{name} shows the status and the versions"
        raise UnknownModel(f"your identity {name!r} has {missing}", action) from None
