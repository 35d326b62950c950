"""Reads the photo or video from which `magicid generate` starts, and checks that it shows the adapter's person."""

from __future__ import annotations

import posixpath
from collections import deque
from dataclasses import dataclass
from itertools import islice

import numpy as np
from numpy.typing import NDArray

from magicid import adapters, storage, video_models
from magicid.adapters import _decisions, provenance
from magicid.clips.framing import clip_size
from magicid.clips.label import without_label
from magicid.clips.mp4 import Frames, open_mp4, rgb_frames
from magicid.errors import BackboneError, IdentityError, MagicIDError
from magicid.people.images.first_frames import first_frame
from magicid.people.images.photos import read_image
from magicid.people.privacy.taken_down import allowed_copies, load_identity
from magicid.recipe import Recipe
from magicid.rewards.frames import evenly_spaced
from magicid.rewards.identity import references_of
from magicid.rewards.verification import RATED_FRAMES, evaluation_recogniser, rate_each
from magicid.runs.directory import Run
from magicid.videos import joining
from magicid.videos._watermarks import Marking


@dataclass(frozen=True)
class VideoStart:
    """A clip's first frame as uint8 RGB (H, W, 3), its frame rate, and the MP4 that it continues, if any."""

    frame: NDArray[np.uint8]
    fps: int
    sha256: str  # of the photo's or the source video's file
    video: bytes = b""

    @property
    def overrides(self) -> dict[str, int]:
        """The recipe values that the clip must have."""
        return {"sampling.height": self.frame.shape[0], "sampling.width": self.frame.shape[1], "sampling.fps": self.fps}


class FirstFrameLoader:
    """Provides verified first frames for the videos of one person in a run.

    Attributes:
        photos: the person's accepted photos as uint8 RGB (H, W, 3), by the file names of the run's copies. Photos
            that were taken down are left out.
        same_person: the lowest likeness that passes face verification.

    Raises:
        BackboneError: the recipe's model cannot start from a frame.
        IdentityError: the run has no photos of the person, as for an imported adapter.
        MagicIDError: the evaluation's recogniser or its threshold is missing.
    """

    def __init__(self, recipe: Recipe, run: Run, identity_id: str) -> None:
        if reason := recipe.backbone.why_no_first_frame():
            raise BackboneError(reason, "generate from text, or train with the recipe wan22-5b")
        self._recipe = recipe
        self._run = run
        self._identity_id = identity_id
        self._faces = evaluation_recogniser(recipe)
        if recipe.evaluation.same_person is None:
            raise MagicIDError("the threshold of evaluation.identity is unknown", "set evaluation.verified")
        self.same_person = recipe.evaluation.same_person
        person = load_identity(run.location, identity_id)
        images = {uri: read_image(run.path(uri)) for uri in (person.photos if person else [])}
        allowed = allowed_copies(run.location, run.identity(identity_id)) if person else []
        self._paths = {posixpath.basename(uri): run.path(uri) for uri in allowed}
        self.photos = {posixpath.basename(uri): image for uri, image in images.items() if uri in allowed}
        references = references_of(list(images.values()), self._faces)
        if references is None:
            raise IdentityError(f"the run has no photos of {identity_id} to verify a face with", "generate from text")
        self._references = references

    def from_photo(self, name: str, *, keep_shape: bool = True) -> VideoStart:
        """Start from an accepted photo, in its own aspect ratio if `keep_shape` is set and otherwise in the recipe's.

        Raises:
            IdentityError: the person has no photo of this name, or it was taken down.
            PhotoError: the cropped photo does not show this person alone.
        """
        if name not in self.photos:
            action = f"give one of {', '.join(self.photos)}" if self.photos else "generate from text"
            raise IdentityError(f"{self._identity_id} has no accepted photo {name!r}", action)
        photo = self.photos[name]
        sampling = self._recipe.sampling
        size = sampling.height, sampling.width
        if keep_shape:
            step = video_models.get(self._recipe.backbone.kind).pixel_step
            size = clip_size(photo.shape[0], photo.shape[1], *size, step)
        return VideoStart(
            first_frame(photo, *size, self._faces, self._references, self.same_person),
            sampling.fps,
            storage.sha256_bytes(storage.read_bytes(self._paths[name])),
        )

    def from_video(self, location: str) -> VideoStart:
        """Start from the last frame of an MP4 that one of the person's adapters generated.

        Any signer is accepted, even after its certificate has expired, so this check only prevents mistakes. The caller
        holds the weights anyway.

        Raises:
            StorageError: the file cannot be read.
            MagicIDError: it has another origin, is too long, or its last clip does not pass face verification.
        """
        video = storage.read_bytes(location)
        name = storage.public_name(location)
        marked = provenance.read(video)
        is_unchanged = marked.state == provenance.VALID or marked.is_only_expired
        version = marked.claim.adapter_version if marked.claim and is_unchanged else None
        manifests = adapters.list_manifests(self._run.location, self._identity_id)
        releases = {adapter.version: adapters.release_of(manifest) for adapter, manifest in manifests}
        if version is None or version not in releases:
            raise MagicIDError(
                f"{name} is not an unchanged video that was generated with only {self._identity_id}'s adapter",
                "give a video of this person from `magicid generate` or the endpoint, whose adapter version exists",
            )
        # The new video would deliver that version's frames again.
        _decisions.check_usable(self._run.location, self._identity_id, version, releases[version])
        tail = joining.read_tail(video)
        clip_frames = self._recipe.sampling.frames
        joining.check_length(tail.frames, clip_frames)
        with open_mp4(video) as container:  # The video's first frame may be a given photo, which does not count.
            generated = np.stack(list(deque(islice(rgb_frames(container), 1, None), maxlen=clip_frames - 1)))
        if (likeness := self.likeness(generated)) < self.same_person:
            raise MagicIDError(
                f"the end of {name} does not pass face verification: {likeness:.2f} is below {self.same_person:.2f}",
                "generate it again with another seed",
            )
        frame = without_label(Marking().remove(tail.last_frame))
        return VideoStart(frame, tail.fps, storage.sha256_bytes(video), video)

    def likeness(self, frames: Frames) -> float:
        """Return the cosine similarity of RGB frames (F, H, W, 3) to the person's photos, as the endpoint rates it."""
        sampled = frames[evenly_spaced(len(frames), RATED_FRAMES)]
        duration_s = len(frames) / self._recipe.sampling.fps
        (likeness,) = rate_each(self._faces, sampled, [self._references], self._recipe.rewards.definition, duration_s)
        return likeness or 0.0
