"""Names and reads the files of finished videos on storage."""

from __future__ import annotations

from collections.abc import Iterator

from magicid.errors import StorageError
from magicid.storage import file_size, join, open_fs, public_name

MEDIA_TYPES = {"video": "video/mp4", "thumbnail": "image/webp", "spritesheet": "image/jpeg"}
_PREVIEW_SUFFIXES = {"thumbnail": "webp", "spritesheet": "jpg"}
_CHUNK = 256 << 10


def clip_uri(job_id: str, fence: int) -> str:
    """Return the path of a job's video file, relative to the folder or URL where videos are stored.

    `fence` is a counter that increases each time a worker claims the job. It is part of the file name, so two workers
    never write the same file.
    """
    return f"{job_id[-2:]}/{job_id}-{fence}.mp4"


def preview_uri(video_uri: str, variant: str) -> str:
    """Return the path of a video's `thumbnail` or `spritesheet`, which is beside the video's file."""
    return f"{video_uri.removesuffix('.mp4')}.{variant}.{_PREVIEW_SUFFIXES[variant]}"


def files_of(job_id: str, fence: int, video_uri: str | None) -> list[str]:
    """Return the paths of every file that a job can have, including those of workers that died before recording one."""
    uris = [clip_uri(job_id, attempt) for attempt in range(1, fence + 1)]
    if video_uri is not None:  # `serve.previews` relies on the video being removed before its images.
        uris += [video_uri, *(preview_uri(video_uri, variant) for variant in _PREVIEW_SUFFIXES)]
    return list(dict.fromkeys(uris))


class Clips:
    """Reads stored videos. Methods raise StorageError if the storage fails.

    Args:
        location: The folder or URL where videos are stored. Each method takes a `Job.video_uri` relative to it.
    """

    def __init__(self, location: str) -> None:
        self._location = location

    def size(self, uri: str) -> int:
        """Return the size of a video in bytes."""
        return file_size(join(self._location, uri))

    def read(self, uri: str, start: int, stop: int) -> Iterator[bytes]:
        """Return an iterator over chunks of the video's bytes in the range [start, stop).

        If the file is missing, this call raises StorageError immediately, before iteration starts.
        """
        location = join(self._location, uri)
        fs, path = open_fs(location)
        try:
            file = fs.open(path, "rb")
        except Exception as error:  # Each object store raises its own exception types.
            raise StorageError(
                f"cannot read {public_name(location)}: {type(error).__name__}", "check that it exists and is readable"
            ) from error

        def chunks() -> Iterator[bytes]:
            with file:
                file.seek(start)
                remaining = stop - start
                while remaining > 0 and (data := file.read(min(_CHUNK, remaining))):
                    remaining -= len(data)
                    yield data

        return chunks()
