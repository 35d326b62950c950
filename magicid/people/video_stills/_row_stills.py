"""Replace the videos of a manifest row with their stills, as `magicid identities frames` chooses them.

A row lists one person's photos and videos. Stills are the frames of a video that serve as training photos.
"""

from __future__ import annotations

import hashlib
import posixpath
from dataclasses import dataclass, field, replace
from itertools import zip_longest

from magicid.errors import MagicIDError, PhotoError
from magicid.people.images.faces import FaceReader
from magicid.people.lists import photo_files
from magicid.people.lists.rows import ManifestRow
from magicid.people.video_stills._listed_videos import is_video, local_copy
from magicid.recipe import Recipe
from magicid.storage import errors as storage_errors
from magicid.storage import public_name

FROM_VIDEO = "stills from the video"
MAX_VIDEOS = 5  # per person, because each takes about as long to check as 70 photos
_MAX_BYTES = 2e9


@dataclass
class Stills:
    """The result for one video.

    Attributes:
        files: JPEG files by a location such as `ada/me.mov-001500ms.jpg`, at which no file exists.
        sha256: The video's hash, or "" if it was not read.
        remarks: Findings about the stills, which start with `FROM_VIDEO`.
        problem: Why there are no stills, or "".
    """

    files: dict[str, bytes] = field(default_factory=dict)
    sha256: str = ""
    remarks: list[str] = field(default_factory=list)
    problem: str = ""


def take_stills(video: str, row: ManifestRow, recipe: Recipe, faces: FaceReader) -> Stills:
    """Choose the stills of one of a row's videos. Raises StorageError if its storage is unavailable for now."""
    # Most manifests name no video, and the decoder's import is slow.
    from magicid.people.video_stills._video_files import VideoSource, sample_source
    from magicid.people.video_stills._video_photos import MAX_STILLS, SAMPLED_FRAMES, choose_frames

    videos = list(filter(is_video, row.photos))
    limits = recipe.identities
    # The videos share the room that the photos leave, because photos from several days teach an adapter more.
    share = (limits.max_photos - len(row.photos) + len(videos)) // min(len(videos), MAX_VIDEOS)
    count = min(MAX_STILLS, max(share, limits.min_photos))
    path = photo_files.split_query(video)[0]
    name = posixpath.basename(public_name(path))
    stills = Stills()
    file_warnings: list[str] = []
    try:
        if videos.index(video) >= MAX_VIDEOS:
            raise PhotoError(f"only the first {MAX_VIDEOS} videos of a person are used", "leave it out")
        if photo_files.file_size(video) > _MAX_BYTES:
            raise PhotoError(f"it is larger than {_MAX_BYTES / 1e9:g} GB", "trim it")
        with local_copy(video) as file:
            stills.sha256 = hashlib.file_digest(file, "sha256").hexdigest()  # type: ignore[call-overload]  # IO omits `readinto`.
            frames = sample_source(VideoSource("the file", file), SAMPLED_FRAMES, file_warnings.append)
        photos, face_warnings = choose_frames(frames, count, recipe, faces)
    except MagicIDError as error:
        if storage_errors.transient(error):
            raise
        stills.problem = f"the video {name} gives no stills: {error}"
    else:
        stills.files = {f"{path}-{1000 * photo.seconds:06.0f}ms.jpg": photo.jpeg for photo in photos}
        summary = f"{len(photos)} of {len(frames)} sampled frames were chosen"
        stills.remarks = [f"{FROM_VIDEO} {name}: {text}" for text in (summary, *file_warnings, *face_warnings)]
    return stills


def replace_files(row: ManifestRow, replacements: list[list[str]]) -> ManifestRow:
    """Return the row with a list of locations in each file's place. They inherit that file's caption."""
    pairs = zip_longest(replacements, row.captions, fillvalue="")
    captions = [str(caption) for locations, caption in pairs for _ in locations] if row.captions else []
    return replace(row, photos=[location for locations in replacements for location in locations], captions=captions)
