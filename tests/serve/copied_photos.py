"""Enrols a person together with the job's copies of their photos."""

from __future__ import annotations

from dataclasses import replace

from magicid import storage
from magicid.runs.directory import identity_uri
from magicid.schema import Identity
from tests.serve.animation_bench import enrol


def sha256(content):
    return storage.sha256_bytes(content.encode())


def enrol_with_copies(site):
    """Train the person `42` so that the job's copies stand for their uploads. Return their record."""
    enrol(site)
    identity = site.get()["identity"]
    person = replace(site.run.identity(identity), originals=[sha256(f"photo {number}") for number in range(3)])
    site.run.write(identity_uri(identity), [person], Identity)
    return person
