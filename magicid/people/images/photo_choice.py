"""Choose a person's training photos among all that their manifest row names.

The most frequent person is chosen, and `identities.max_photos` applies only after that choice. A large
collection is checked in random samples, which bounds the time. Few decoded photos are held, which bounds the memory.
"""

from __future__ import annotations

import os
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from magicid import recipe as recipes
from magicid.errors import IdentityError, MagicIDError, PhotoError, StorageError, error_message
from magicid.people.images.faces import FaceReader, detect_rotation, group_by_person, has_second_person
from magicid.people.images.monochrome import is_monochrome
from magicid.people.images.photo_formats import VIDEO
from magicid.people.images.photo_rules import UsablePhoto, check_photo
from magicid.people.images.photos import Copies, check_size
from magicid.people.lists.mask_files import RENAME_ACTION, is_other_tools_mask
from magicid.people.lists.photo_files import file_size, read_bytes, reusing_archives
from magicid.people.lists.photo_paths import as_on_disk
from magicid.people.lists.rows import ManifestRow
from magicid.people.video_stills import _one_video
from magicid.people.video_stills._listed_videos import is_video
from magicid.people.video_stills._row_stills import FROM_VIDEO, replace_files, take_stills
from magicid.recipe import Recipe
from magicid.storage import errors as storage_errors
from magicid.storage import public_name, public_text, sha256_bytes

SAMPLE_PHOTOS = 200
_MAX_CHECKED_PHOTOS = 1000
_ENOUGH_PHOTOS = 40  # Samples with this many photos of one person are unlikely to hide a much more frequent person.
_SAMPLED = "only a random sample was checked"
_TWO_PEOPLE = "two people appear often"
_MONOCHROME = "black-and-white or sepia photos can make the person grey or brown in colour videos"
_OTHER_MASKS = "another tool's masks are not used"


@dataclass(frozen=True)
class ChosenPhoto(UsablePhoto):
    """A photo to train on, with its name in messages, its caption and the location of its file."""

    name: str
    caption: str
    location: str = ""


@dataclass(frozen=True)
class Choice:
    """The result of `choose_photos`.

    Attributes:
        photos: At most `identities.max_photos` photos of one person, in the row's order.
        skipped: The locations of the other photos that were checked.
        warnings: One reason per skipped photo, followed by the remarks that `is_about_collection` recognises.
        originals: The SHA-256 of each file of the row, or "" if it was not read.
    """

    photos: list[ChosenPhoto]
    skipped: list[str]
    warnings: list[str]
    originals: list[str]


def is_about_collection(warning: str) -> bool:
    """Return whether one of `Identity.warnings` concerns all of the person's photos instead of a single one."""
    return warning.startswith((_SAMPLED, _TWO_PEOPLE, _MONOCHROME, _OTHER_MASKS, FROM_VIDEO, _one_video.REMARK))


@reusing_archives()
def choose_photos(row: ManifestRow, recipe: Recipe, faces: FaceReader) -> Choice:
    """Check the photos of a row whose archives are expanded, and choose those of the person who appears most often.

    A video stands for its stills.

    Raises:
        StorageError: A photo's storage is unavailable.
        IdentityError: A photo changed during the check.
    """
    videos = {video: take_stills(video, row, recipe, faces) for video in filter(is_video, row.photos)}
    expanded = replace_files(row, [list(videos[file].files) if file in videos else [file] for file in row.photos])
    stills = {location: jpeg for each in videos.values() for location, jpeg in each.files.items()}
    choice = _choose_among(expanded, stills, recipe, faces)
    problems = {video: each.problem for video, each in videos.items() if each.problem}
    remarks = [remark for each in videos.values() for remark in each.remarks]
    if _one_video.are_from_one_video([photo.location for photo in choice.photos]):
        remarks.append(_one_video.REMARK)
    # A video's own hash is stored, so that a resumed run can compare the row without decoding it.
    photo_hashes = (digest for file, digest in zip(expanded.photos, choice.originals) if file not in stills)
    originals = [videos[file].sha256 if file in videos else next(photo_hashes, "") for file in row.photos]
    warnings = [*problems.values(), *choice.warnings, *remarks]
    return Choice(choice.photos, [*problems, *choice.skipped], warnings, originals)


def _choose_among(row: ManifestRow, stills: dict[str, bytes], recipe: Recipe, faces: FaceReader) -> Choice:
    """Choose the photos of a row without videos. `stills` has the content of the locations that are no files."""
    limit = recipe.identities.max_photos
    collection = _Collection(row, stills, recipe, faces)
    groups: list[list[int]] = []
    # Regular steps could miss a person in alternating files. RandomState gives the same order in every NumPy version.
    order = np.random.RandomState(0).permutation(len(row.photos))[:_MAX_CHECKED_PHOTOS].tolist()
    for start in range(0, len(order), SAMPLE_PHOTOS):
        for index in sorted(order[start : start + SAMPLE_PHOTOS]):
            collection.check(index)
        groups = collection.groups()
        if groups and len(groups[0]) >= max(limit, _ENOUGH_PHOTOS):
            break

    names = collection.names
    person = groups[0] if groups else []
    reasons = collection.problems | collection.describe_outliers(person)
    monochrome = [index for index in person if index in collection.monochrome]
    skips = recipe.identities.skip_monochrome and len(person) - len(monochrome) >= recipe.identities.min_photos
    if skips:
        reasons |= {index: f"{names[index]} is skipped: it is black-and-white or sepia" for index in monochrome}
        person = [index for index in person if index not in collection.monochrome]
    reasons |= {index: f"{names[index]} is skipped: identities.max_photos is {limit}" for index in person[limit:]}
    warnings = list(reasons.values())
    if (checked := len(collection.problems) + len(collection.embeddings)) < len(row.photos):
        warnings.append(f"{_SAMPLED}: {checked} of {len(row.photos)} photos")
    if has_second_person(groups):
        first, second = map(collection.most_typical_name, groups[:2])
        warnings.append(
            f"{_TWO_PEOPLE}: the person in {first} ({len(groups[0])} photos) is chosen, and the person in "
            f"{second} ({len(groups[1])} photos) is not; keep only the photos of the person who consented"
        )
    if skips and monochrome:
        warnings.append(f"{_MONOCHROME}, so they are skipped ({len(monochrome)} of {len(groups[0])})")
    elif used := [names[index] for index in monochrome if index in person[:limit]]:
        warnings.append(f"{_MONOCHROME}; replace {', '.join(used)} with colour photos")
    if masks := [names[index] for index in sorted(collection.problems) if is_other_tools_mask(names[index])]:
        warnings.append(f"{_OTHER_MASKS}, such as {masks[0]}; {RENAME_ACTION}")
    skipped = [row.photos[index] for index in sorted(reasons)]
    return Choice(collection.load(person[:limit]), skipped, warnings, collection.originals)


class _Collection:
    """The results of checking a row's photos so far, by each photo's index in the row."""

    def __init__(self, row: ManifestRow, stills: dict[str, bytes], recipe: Recipe, faces: FaceReader) -> None:
        self.names = ["/".join(public_name(location).rsplit("/", 2)[-2:]) for location in row.photos]
        self.originals = [""] * len(row.photos)
        self.problems: dict[int, str] = {}
        self.embeddings: dict[int, NDArray[np.float32]] = {}
        self.monochrome: set[int] = set()
        self._row = row
        self._stills = stills
        self._recipe = recipe
        self._limits = recipe.identities
        self._faces = faces
        self._copies = Copies()
        self._decoded: dict[int, UsablePhoto] = {}  # at most `max_photos`, because each takes up to 80 MB

    def check(self, index: int) -> None:
        """Record a photo's face embedding, or the reason why it is unusable."""
        name = self.names[index]
        try:
            data = self._read(index)
            self.originals[index] = sha256_bytes(data)
            photo = check_photo(data, name, self._recipe, self._faces, self._copies)
        except MagicIDError as error:
            # An outage is not the photo's fault, and a skipped photo would stay skipped.
            if storage_errors.transient(error):
                raise
            self.problems[index] = str(error) if error.action == VIDEO.action else error.problem
        except Exception as error:  # If the recogniser fails on one photo, continue with the other photos.
            self.problems[index] = f"{name} cannot be checked: {public_text(error_message(error))}"
        else:
            self.embeddings[index] = photo.face.embedding
            if is_monochrome(photo.pixels, photo.face.box):
                self.monochrome.add(index)
            if len(self._decoded) < self._limits.max_photos:
                self._decoded[index] = photo

    def groups(self) -> list[list[int]]:
        """Return each person's usable photos, with the most frequent person first."""
        usable = sorted(self.embeddings)
        groups = group_by_person(self._embeddings_of(usable), self._limits.outlier_similarity)
        return [[usable[position] for position in group] for group in groups]

    def most_typical_name(self, group: list[int]) -> str:
        """Return the name of the photo that best represents a group, whose first photo may show a lookalike."""
        embeddings = self._embeddings_of(group)
        return self.names[group[int((embeddings * embeddings.mean(axis=0)).sum(axis=1).argmax())]]

    def describe_outliers(self, person: list[int]) -> dict[int, str]:
        """Return a warning for each usable photo that is not among the person's photos."""
        references = self._embeddings_of(person)
        warnings = {}
        for index in sorted(self.embeddings.keys() - set(person)):
            similarity = (references @ self.embeddings[index]).mean()
            reason = f"does not look like the same person as the others (similarity {similarity:.2f})"
            if photo := self._decoded.get(index):
                reason = detect_rotation(photo.pixels, self._limits, self._faces, references) or reason
            warnings[index] = f"{self.names[index]} {reason}"
        return warnings

    def load(self, indices: list[int]) -> list[ChosenPhoto]:
        """Return these usable photos, and release the pixels of the others."""
        self._decoded = {index: photo for index, photo in self._decoded.items() if index in indices}
        captions = {index: " ".join(caption.split()) for index, caption in enumerate(self._row.captions)}
        chosen = []
        for index in indices:
            photo = self._decoded.get(index) or self._decode_again(index)
            name = self.names[index]
            location = self._row.photos[index]
            chosen.append(ChosenPhoto(photo.pixels, photo.face, photo.framed, name, captions.get(index, ""), location))
        return chosen

    def _read(self, index: int) -> bytes:
        location = self._row.photos[index]
        return self._stills.get(location) or _read_photo_file(location, self.names[index], self._limits)

    def _decode_again(self, index: int) -> UsablePhoto:
        name = self.names[index]
        data = self._read(index)
        if sha256_bytes(data) != self.originals[index]:  # It could now show another person.
            raise IdentityError(
                f"{self._row.id}: {name} changed while the photos were checked", "run the command again"
            )
        return check_photo(data, name, self._recipe, self._faces, Copies())

    def _embeddings_of(self, indices: list[int]) -> NDArray[np.float32]:
        return np.array([self.embeddings[index] for index in indices])


def _read_photo_file(location: str, name: str, limits: recipes.Identities) -> bytes:
    """Read a photo file after checking its size."""
    try:
        size = file_size(location)
    except StorageError as error:
        folder, _, file = location.rpartition("/")
        if os.path.exists(f"{folder}/.{file}.icloud"):
            raise PhotoError(f"{name} is only an iCloud placeholder", "download it") from error
        if "://" not in location and (on_disk := as_on_disk(location)) != location:
            problem = f"{name} does not exist, but {os.path.relpath(on_disk, folder)} does"
            raise PhotoError(problem, "spell the name as it is on disk") from error
        raise
    check_size(size, name, limits)
    return read_bytes(location)
