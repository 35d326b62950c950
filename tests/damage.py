"""Damages stored files as a lost write does, and deletes a published version in each possible way."""

import shutil
from pathlib import Path

from magicid import adapters


def damage(file):
    """Change a file but not its length. A safetensors file stays readable, so only its hash reveals the damage."""
    data = Path(file).read_bytes()
    Path(file).write_bytes(data[:-1] + bytes([(data[-1] + 1) % 256]) if data else b"?")


DELETIONS = {
    "command": lambda run, version: adapters.delete(str(run), version.identity_id, version.version),
    "command for all versions": lambda run, version: adapters.delete(str(run), version.identity_id),
    "version's folder": lambda _, version: shutil.rmtree(version.location),
    "weights": lambda _, version: Path(version.weights).unlink(),
    "manifest": lambda _, version: Path(version.location, adapters.MANIFEST_NAME).unlink(),
    "person's folder": lambda _, version: shutil.rmtree(Path(version.location).parent),
}
