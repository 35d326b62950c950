"""Takes an experiment's cartoon people through a production job's photo check, masks and automatic captions."""

from __future__ import annotations

import tempfile
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from PIL import Image

from magicid.clips.mp4 import Frames, decode_mp4, encode_mp4
from magicid.clips.prompts import for_class
from magicid.evaluation._samples import SampleFactory, sample_factory
from magicid.evaluation.metrics import Metrics, Sample
from magicid.laboratory.people import CLASS_WORD, StudySubject
from magicid.people.captioning import captions
from magicid.people.captioning._auto_caption import needs_captions
from magicid.people.identities import ManifestRow, check_identity
from magicid.people.images.photos import read_image
from magicid.recipe import Recipe
from magicid.rewards.built_in import FaceSimilarity
from magicid.rewards.identity import IdentityReward
from magicid.runs.directory import Run, identity_uri
from magicid.schema import Identity

if TYPE_CHECKING:
    from magicid.rewards.semantics import SemanticsReward


class Preparation:
    """Stores people in a scratch run as a job does. Each model is loaded on first use, on the CPU."""

    def __init__(self, run: Run, recipe: Recipe) -> None:
        self._run = run
        # A variant may use captions even if the study's recipe does not.
        self._recipe = recipe.with_overrides({"sft.captions": True})

    @cached_property
    def faces(self) -> IdentityReward:
        """The face models of the identity reward."""
        return FaceSimilarity(self._recipe).network

    @cached_property
    def _metrics(self) -> Metrics:
        return Metrics.from_recipe(self._recipe)

    @cached_property
    def _captioner(self) -> SemanticsReward:
        return captions.load_model(self._recipe, "cpu")

    def check(self, person: StudySubject) -> Identity:
        """Check, mask, caption and store a person's photos. Raises IdentityError if too few are usable."""
        with tempfile.TemporaryDirectory(prefix="magicid-photos-") as scratch:
            folder = Path(scratch, person.name)
            folder.mkdir()
            files = [str(folder / f"{number}.png") for number in range(1, len(person.photos) + 1)]
            for file, pixels in zip(files, person.photos):
                Image.fromarray(pixels).save(file)
            row = ManifestRow(person.name, files, class_word=CLASS_WORD, captions=list(person.captions))
            identity = check_identity(row, self._recipe, self.faces, self._metrics.faces, self._run.location)
        if needs_captions(identity, self._recipe):
            identity = captions.caption_identity(identity, self._run, self._captioner, self._recipe)
        self._run.write(identity_uri(person.name), [identity], Identity)
        return identity

    def as_stored(self, person: StudySubject) -> StudySubject:
        """Return a checked person with only the photos that passed, and with the captions that SFT uses."""
        identity = self._run.identity(person.name)
        photos = np.stack([read_image(self._run.path(uri)) for uri in identity.photos])
        texts = tuple(for_class(caption or self._recipe.sft.prompt, CLASS_WORD) for caption in identity.captions)
        return replace(person, photos=photos, captions=texts)

    def sample_factory(self, person: StudySubject) -> SampleFactory:
        """Return the function that builds a job's sample of a checked person's clip, with the renderer's truth."""
        job_sample = sample_factory(self._run, self._metrics, person.name)

        def sample(frames: Frames, fps: int, prompt: str) -> Sample:
            stored_frames, stored_fps = decode_mp4(encode_mp4(frames, fps))  # A job measures the MP4 file.
            return replace(job_sample(stored_frames, stored_fps, prompt), true_look=person.look)

        return sample
