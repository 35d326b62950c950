"""Builds runs without a job or a database, and runs commands whose exit code is not known in advance."""

from __future__ import annotations

from pathlib import Path

from typer.testing import CliRunner

from magicid import adapters, storage
from magicid.cli import app
from magicid.runs.directory import Run, identity_uri
from magicid.schema import Identity


def publish(run, name, content="first"):
    """Publish a version. A migration does not parse the weights, so they are only text."""
    details = adapters.AdapterManifest("base", "recipe", 1, 1.0, owner="team-a")
    return adapters.publish(str(run), name, f"the {content} weights of {name}".encode(), details)


def store_photos(run, name, *contents):
    photos = [f"identities/{name}/photo-{number}.png" for number in range(len(contents))]
    hashes = [storage.write_bytes(f"{run}/{photo}", content.encode()) for photo, content in zip(photos, contents)]
    Run(str(run)).write(identity_uri(name), [Identity(name, "team-a", photos, originals=hashes)], Identity)


def add_person(run, name):
    store_photos(run, name, f"first photo of {name}", f"second photo of {name}")
    publish(run, name)


def personal_files(run):
    """Return the content of a run's adapters and photos, by path."""
    patterns = ("adapters/*/*/*", "identities/*/*", "uploads/*/*", "sent/*/*", "training/*/sft/*")
    return {str(file.relative_to(run)): file.read_bytes() for each in patterns for file in Path(run).glob(each)}


def attempt(*arguments):
    """Return a command's exit code and its output."""
    result = CliRunner().invoke(app, list(map(str, arguments)), catch_exceptions=False)
    return result.exit_code, result.output


def deletes_completely(run, name):
    """Delete a person, and return whether the command calls that complete."""
    return "the deletion is complete" in attempt("identities", "delete", name, "--run", run, "--yes")[1]
