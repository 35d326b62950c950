"""The record of a photo's or a video's take-down, and its file in the run. Functions raise StorageError.

    taken-down/videos/<item>-<request id>.json
    taken-down/<person>/<item>-<request id>.json      for a photo
    taken-down/<person>/<item>-<request id>.lifted    if the owner has uploaded that photo again

A cascade adds `-cascade` to the name. The files never change. They name items and people by hashes.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, dataclass

from magicid import ids, storage
from magicid.runs.directory import Run
from magicid.schema import Identity
from serve.schema import Job, Lineage

FOLDER = "taken-down"
_CASCADE = "-cascade"


@dataclass(frozen=True)
class TakeDown:
    """One request to take down a photo or a video.

    Attributes:
        item: The `video_key` or the `photo_key`.
        tenant: The tenant that sent the request.
        cascade: Whether it includes the videos that contain the item.
        at: The time in Unix seconds. A later upload of the same photo, and its videos, are not affected.
        holder, photo_sha256, label: For a photo, its `person_key`, its file's hash and its `label_key`. With these, a
            later cascade finds its videos.
    """

    item: str
    request_id: str
    tenant: str
    cascade: bool
    at: float = 0.0
    holder: str | None = None
    photo_sha256: str | None = None
    label: str | None = None

    def uri(self, suffix: str = "json") -> str:
        """Return the path of the record's file, relative to the run."""
        kind = _CASCADE if self.cascade else ""
        return f"{FOLDER}/{self.holder or 'videos'}/{self.item}-{self.request_id}{kind}.{suffix}"


def video_key(video_id: str) -> str:
    """Return the hash that stands for a video."""
    return storage.sha256_json(["video", video_id])


def person_key(owner: str | None, identity_id: str | None) -> str:
    """Return the hash that stands for a person. It includes the owner, because an id can pass to another tenant."""
    return storage.sha256_json(["person", owner or "", ids.key(identity_id or "")])


def photo_key(person: str, sha256: str) -> str:
    """Return the hash that stands for a photo's content, given the `person_key`."""
    return storage.sha256_json(["photo", person, sha256])


def label_key(person: str, name: str) -> str:
    """Return the hash that stands for a photo's name, given the `person_key`."""
    return storage.sha256_json(["label", person, name])


def source_key(job: Job) -> str | None:
    """Return the key of the photo or the video from which a video starts, if it has one."""
    if (source := job.request.source) is None:
        return None
    return video_key(source.id) if source.kind == "video" else _photo_key_of(job, source.sha256)


def contained_keys(job: Job, lineage: Lineage) -> list[str]:
    """Return the keys of the photo and of all earlier videos that a video contains."""
    photos = [_photo_key_of(job, lineage.photo_sha256)] if lineage.photo_sha256 else []
    return photos + [video_key(video.id) for video in lineage.videos]


def write(run: str, take_down: TakeDown) -> None:
    """Store a record in the run."""
    storage.write_json(storage.join(run, take_down.uri()), asdict(take_down))


def lift(run: str, take_down: TakeDown) -> None:
    """Allow the job's copy of a photo again. The earlier upload and its videos stay taken down."""
    storage.write_bytes(storage.join(run, take_down.uri("lifted")), b"")


def denied_copies(run: str, person: Identity, unrecorded: Iterable[str] = ()) -> set[str]:
    """Return the paths in `person.photos` that show a photo that was taken down.

    Args:
        unrecorded: The keys of take-downs whose record has not reached the run yet.
    """
    key = person_key(person.owner, person.identity_id)
    names, _ = storage.list_folder(storage.join(run, FOLDER, key))
    in_force = [name for name in names if name.endswith(".json") and name.replace(".json", ".lifted") not in names]
    items = {name.partition("-")[0] for name in in_force}.union(unrecorded)
    if not items:
        return set()
    if not ids.is_enrolled(person.identity_id):
        stored = filter(Run(run).has, person.photos)
        hashes = {uri: storage.sha256_bytes(storage.read_bytes(storage.join(run, uri))) for uri in stored}
        return {uri for uri, sha256 in hashes.items() if photo_key(key, sha256) in items}
    denied = _copies_of_uploads(person, key, items)
    if denied < set(person.photos):
        return denied
    # Apps delete all uploads after a training or before the next, and the served version must stay verifiable.
    return _copies_of_uploads(person, key, {name.partition("-")[0] for name in in_force if _CASCADE in name})


def _copies_of_uploads(person: Identity, key: str, items: set[str]) -> set[str]:
    """Return every copy that may show one of these uploads. Copies keep their order, but the job can skip some."""
    skipped = len(person.originals) - len(person.photos)
    positions = [index for index, sha256 in enumerate(person.originals) if photo_key(key, sha256) in items]
    return {uri for index in positions for uri in person.photos[max(0, index - skipped) : index + 1]}


def _photo_key_of(job: Job, sha256: str) -> str:
    return photo_key(person_key(job.target.owner, job.target.identity_id), sha256)
