"""Takes down one of a person's photos."""

from __future__ import annotations

from magicid.people.privacy.taken_down import person_key, photo_key
from serve.records.deletion import record


def take_down(run, identity_id, sha256):
    owner = run.identity(identity_id).owner
    holder = person_key(owner, identity_id)
    record.write(run.location, record.TakeDown(photo_key(holder, sha256), "request", owner, False, holder=holder))
