"""Writes the files that a training worker needs to make a person's stills."""

from __future__ import annotations

from pathlib import Path

from magicid import storage
from magicid.clips.wanted import static_clips
from magicid.models.backbones import base_sha256
from magicid.runs.directory import identity_uri, photo_uri
from magicid.schema import Identity
from ray_jobs.clips.stages import EncodePhotos

PHOTO = Path(__file__).parents[3] / "examples" / "identities" / "ada" / "01.png"


def prepare_stills(recipe, run, name, references=((1.0, 0.0),)):
    """Store a person with one photo, encode it and the stills' prompts as a job does, and return the SFT examples."""
    person = Identity(name, "team", [photo_uri(name, 1)], "woman", references=[list(row) for row in references])
    storage.write_bytes(run.path(person.photos[0]), PHOTO.read_bytes())
    run.write(identity_uri(name), [person], Identity)
    clips = static_clips(recipe, base_sha256(recipe), person)
    return [vars(clip) for clip in EncodePhotos(recipe, run, "test").process(clips)]
