"""Stores a video's stills as photos, either beside the identity's photos or in place of an earlier video's stills.

Stills are the frames that were chosen from a video which a person uploaded of themselves. Each is checked like an
uploaded photo, and gets a `PhotoVerdict` that accepts or rejects it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial

from fastapi.concurrency import run_in_threadpool

from magicid import storage
from magicid.people import enrolment_queue
from magicid.runs.directory import Run
from serve.api.call import Call
from serve.api.people import reenrolment
from serve.api.photos import upload_routes
from serve.enrolment.photo_check import PhotoCheckUnavailable, PhotoVerdict
from serve.enrolment.video_rules import MESSAGES, video_of
from serve.records.enrolment_photos import CheckedPhoto, NewPhoto, Photo
from serve.records.enrolment_rows import Enrolment, TooManyPhotos


@dataclass(frozen=True)
class VideoStills:
    """The stills of one upload.

    Attributes:
        video: The video's id, with which the stills' names begin.
        files: JPEG files by name, ordered so that the first n cover the head's poses as well as possible.
        caption: The caption of every still, or "".
    """

    call: Call
    enrolment: Enrolment
    video: str
    files: dict[str, bytes]
    caption: str

    async def store(self, replaces: str) -> tuple[dict[str, PhotoVerdict], list[str]]:
        """Check and store the stills. Return their verdicts by name, and the names of the photos that they replaced.

        Args:
            replaces: The id of the video whose stills they replace, or "".
        """
        for jpeg in self.files.values():  # A blocked person's video must add no still at all.
            await run_in_threadpool(reenrolment.check_upload, self.call, self.enrolment.tenant, jpeg)
        (stored,) = (await run_in_threadpool(self.call.context.parts.photos.of_all, [self._identity_id])).values()
        earlier = [photo.name for photo in stored if video_of(photo.name) == replaces != self.video]
        if not (earlier and self.files):
            return await self._add(stored), []
        verdicts = await self._replace(stored, earlier)
        return verdicts, earlier if any(verdict.accepted for verdict in verdicts.values()) else []

    @property
    def _identity_id(self) -> str:
        return self.enrolment.identity_id

    def _in_upload_order(self, other_photos: int) -> list[str]:
        """Return the names of the stills that fit, in the video's order, and then the reserves for rejected ones."""
        room = self.call.context.parts.photos.room_beside(other_photos)
        names = list(self.files)
        return [*sorted(names[:room]), *names[room:]]

    async def _add(self, stored: Sequence[Photo]) -> dict[str, PhotoVerdict]:
        hashes = {photo.name: photo.sha256 for photo in stored}
        verdicts = {}
        for name in self._in_upload_order(len(hashes.keys() - self.files.keys())):
            # A repeated upload can change a still's caption, but it does not replace a file.
            if name in hashes and not (self.caption and hashes[name] == storage.sha256_bytes(self.files[name])):
                verdicts[name] = PhotoVerdict(True)
                continue
            verdicts[name] = await _with_second_attempt(partial(self._add_one, name))
            if verdicts[name].stage == "caption":  # All stills have this caption, and it is only one violation.
                return dict.fromkeys(self.files, verdicts[name])
        return verdicts

    async def _add_one(self, name: str) -> PhotoVerdict:
        jpeg = self.files[name]
        try:  # The person may have withdrawn consent, or have been deleted, since the upload started.
            enrolment, others = await run_in_threadpool(
                upload_routes.prepare_upload, self.call, self._identity_id, name
            )
            return await upload_routes.add_photo(self.call, enrolment, name, jpeg, self.caption, others, is_still=True)
        except TooManyPhotos as error:
            return _rejection(error.code)

    async def _replace(self, stored: Sequence[CheckedPhoto], earlier: list[str]) -> dict[str, PhotoVerdict]:
        """Check all stills without the earlier ones, and exchange them in one step if enough have passed."""
        await run_in_threadpool(upload_routes.prepare_upload, self.call, self._identity_id, earlier[0])
        # An upload of this video that replaced nothing may have left some of its stills.
        outdated = [*earlier, *(photo.name for photo in stored if video_of(photo.name) == self.video)]
        others = [photo.fingerprint for photo in stored if photo.name not in outdated]
        verdicts = {}
        for name in self._in_upload_order(len(others)):
            verdicts[name] = await _with_second_attempt(partial(self._check_one, name, others))
            if verdicts[name].stage == "caption":
                return dict.fromkeys(self.files, verdicts[name])
            if verdicts[name].accepted:
                others.append(verdicts[name].fingerprint)

        passed = {name: verdict for name, verdict in verdicts.items() if verdict.accepted}
        if len(passed) < min(len(earlier), self.call.context.parts.recipe.identities.min_photos):
            return verdicts | dict.fromkeys(passed, _rejection("too_few_stills"))
        if code := await run_in_threadpool(self._exchange, outdated, passed):
            return verdicts | dict.fromkeys(passed, _rejection(code))
        return verdicts

    async def _check_one(self, name: str, others: list[str]) -> PhotoVerdict:
        parts = self.call.context.parts
        jpeg = self.files[name]
        if not parts.photos.room_beside(len(others)):
            return _rejection("too_many_photos")
        if await run_in_threadpool(parts.deleter.is_taken_down, self.enrolment, name, storage.sha256_bytes(jpeg)):
            return _rejection("photo_taken_down")
        return await upload_routes.judge_photo(self.call, self.enrolment, jpeg, self.caption, others)

    def _exchange(self, outdated: list[str], passed: dict[str, PhotoVerdict]) -> str:
        """Write the files that passed, and then exchange the rows. Return the code that rejects them, if any."""
        # The person may have withdrawn consent, or have been deleted, during the checks.
        enrolment, _ = upload_routes.prepare_upload(self.call, self._identity_id, outdated[0])
        run = Run(self.call.context.settings.adapters)
        with ExitStack() as files:
            new = []
            for name, verdict in passed.items():
                uri = enrolment_queue.new_upload_uri(self._identity_id, name)
                sha256 = files.enter_context(upload_routes.stored_file(run, self._identity_id, uri, self.files[name]))
                photo = Photo(name, uri, sha256, len(self.files[name]), self.caption)
                new.append(NewPhoto(photo, verdict.fingerprint, verdict.thumbnail))
            return self.call.context.parts.deleter.replace_uploads(enrolment, outdated, new)


async def _with_second_attempt(check: Callable[[], Awaitable[PhotoVerdict]]) -> PhotoVerdict:
    """Return a still's verdict, in the words for a video."""
    try:
        verdict = await check()
    except PhotoCheckUnavailable:  # Its replica may still be starting, and a client's retry costs a whole video.
        verdict = await check()
    return _rejection(verdict.code) if not verdict.accepted and verdict.code in MESSAGES else verdict


def _rejection(code: str) -> PhotoVerdict:
    return PhotoVerdict(False, code, MESSAGES[code])
