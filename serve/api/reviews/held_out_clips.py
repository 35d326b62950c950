"""Routes that show a version's test clips, and the photos that they should resemble, to the keys that review it."""

from __future__ import annotations

import io
from functools import lru_cache, partial
from typing import Annotated, Any, Literal
from urllib.parse import quote

import numpy as np
from fastapi import APIRouter, Path, Response
from fastapi.concurrency import run_in_threadpool
from PIL import Image
from pydantic import BaseModel, Field

from magicid.evaluation import _test_clips
from magicid.evaluation.head_colours import SKIN
from magicid.people.images.photos import read_image
from magicid.runs.directory import Run
from magicid.schema import MetricRow
from magicid.videos._review_copies import ReviewCopies
from serve.api.call import AuthorizedForReview, Call
from serve.api.errors import ApiError
from serve.api.people import own_ids
from serve.api.people.enrolment_lookup import StoredName
from serve.api.photos.thumbnails import JPEG_RESPONSE
from serve.api.photos.view_routes import ModelName, authorize_photos
from serve.api.reviews.held_out_files import signed_clip
from serve.api.reviews.trained_photos import list_review_photos, visible_copies
from serve.api.schemas.fields import constant
from serve.api.schemas.files import file_content
from serve.catalog.verdicts import TestClipQuality
from serve.records.enrolment_rows import Enrolment, UnknownPhoto
from serve.schema import Target
from serve.slow_work import IMAGE_DEADLINE_S

PHOTO_SIDE_PX = 512
_CACHED_VERSIONS = 256
_MP4 = "video/mp4"
_MP4_RESPONSE: dict[str, Any] = {
    "response_class": Response,
    "responses": {200: {"description": "The clip.", "content": file_content(_MP4)}},
}

router = APIRouter(tags=["reviews"])


class ClipFinding(BaseModel):
    """A reason to look closely at one test clip."""

    code: str = Field(
        description=f"One of {', '.join(f'`{code}`' for code in _test_clips.FINDING_CODES)}. More may be added."
    )
    message: str = Field(description="What was noticed.")


class HeldOutClip(BaseModel):
    """A clip that the version generated for a prompt that its training never saw."""

    id: str = Field(description="The clip's id.")
    prompt: str = Field(description="The prompt.")
    seed: int = Field(description="The seed.")
    likeness: float | None = Field(description="The face similarity to the photos (-1 to 1), or null without a face.")
    findings: list[ClipFinding] = Field(description="What the measurements noticed. They can miss lightened skin.")
    url: str | None = Field(description="The path of the MP4, or null if the clip failed. It needs the API key.")
    face_boxes: list[list[list[float]]] = Field(
        description="For evenly spaced frames, each face's x1, y1, x2, y2 in fractions of the frame. The first box is "
        "the person's, or empty. Clips from earlier releases have no entries."
    )
    skin: list[float] | None = Field(description="The CIELAB colour of the skin, if it was measured.")
    photo_skin: list[float] | None = Field(description="The median of that colour in the photos.")


class HeldOutClipList(BaseModel):
    """The test clips of one version."""

    object: Literal["list"] = constant("list")
    model: str = Field(description="The model name with the exact version, which a decision needs.")
    data: list[HeldOutClip] = Field(description="The clips so far. A preview and an imported adapter have none.")
    quality: TestClipQuality = "standard"
    photo_urls: list[str] = Field(
        description="The paths of the photos of the person's last training, as JPEG. They need the API key. Photos "
        "that were deleted or replaced since then are left out."
    )
    photo_face_boxes: dict[str, list[list[float]]] = Field(description="Each photo's faces by its path, if known.")
    photos_changed: bool = Field(
        False,
        description="Whether photos were added, changed or deleted since this version's training, or a later training "
        "may have replaced them.",
    )
    photos_notice: str | None = Field(None, description="A sentence that explains `photos_changed`, or else null.")


@router.get("/v1/models/{model}/test-clips")
def list_test_clips(call: AuthorizedForReview, model: ModelName) -> HeldOutClipList:
    """List a version's test clips, whatever its decision is. Only the owner, reviewers and admins may do that.

    A name without `@` means the version that videos use or, if there is none, the one that awaits approval.
    """
    target, enrolment = _authorize(call, model)
    folder = f"/v1/models/{quote(target.model, safe='')}"
    settings = call.context.parts.recipe.evaluation
    clips = [
        HeldOutClip(
            id=row.clip_id,
            prompt=row.prompt,
            seed=row.seed,
            likeness=row.face_sim,
            findings=[ClipFinding(code=code, message=text) for code, text in _test_clips.list_findings(settings, row)],
            url=f"{folder}/test-clips/{row.clip_id}" if row.video_uri else None,
            face_boxes=row.face_boxes or [],
            skin=row.colours.get(SKIN),
            photo_skin=np.median(row.photo_colours[SKIN], axis=0).tolist() if row.photo_colours.get(SKIN) else None,
        )
        for row in _read_rows(call, target)
    ]
    photos = list_review_photos(call, target, enrolment)
    return HeldOutClipList(
        model=target.model,
        data=clips,
        quality=call.context.parts.catalog.verdicts.test_clip_quality(),
        photo_urls=photos.urls,
        photo_face_boxes=photos.face_boxes,
        photos_changed=photos.notice is not None,
        photos_notice=photos.notice,
    )


@router.get("/v1/models/{model}/test-clips/{clip_id}", **_MP4_RESPONSE)
async def download_test_clip(
    call: AuthorizedForReview, model: ModelName, clip_id: Annotated[str, Path(description="The test clip's `id`.")]
) -> Response:
    """Return a test clip as an MP4. It is moderated, labelled and signed as a video is, and costs no GPU time."""
    target, _ = await run_in_threadpool(_authorize, call, model)
    copies, base_sha256 = await run_in_threadpool(_look_up_clip, call, target, clip_id)
    video = await signed_clip(call, copies, base_sha256, partial(_read_row, call, target, clip_id))
    await run_in_threadpool(call.context.check_permission, [target])  # A take-down may have come during the wait.
    return Response(video, media_type=_MP4)


@router.get("/v1/models/{model}/training-photos/{name}", **JPEG_RESPONSE)
async def download_training_photo(call: AuthorizedForReview, model: ModelName, name: StoredName) -> Response:
    """Return one of a test clip list's `photo_urls` as a JPEG of at most 512 pixels."""

    def shrink() -> bytes:
        run = Run(call.context.settings.adapters)
        uri = visible_copies(call, *_authorize(call, model)).get(name)
        if uri is None or not run.has(uri):
            raise UnknownPhoto("the person has no such photo", "list the test clips again")
        photo = Image.fromarray(read_image(run.path(uri)))  # The job wrote this PNG, so the API may decode it.
        photo.thumbnail((PHOTO_SIDE_PX, PHOTO_SIDE_PX), Image.Resampling.LANCZOS)
        file = io.BytesIO()
        photo.save(file, "JPEG", quality=90)
        return file.getvalue()

    jpeg = await call.context.queues.small_images.run(call.tenant.name, shrink, IMAGE_DEADLINE_S)
    return Response(jpeg, media_type="image/jpeg")


def _authorize(call: Call, model: str) -> tuple[Target, Enrolment | None]:
    target = own_ids.resolve(call, model, draw=1.0)
    return target, authorize_photos(call, target)


def _read_rows(call: Call, target: Target) -> list[MetricRow]:
    rows = _test_clips.read(Run(call.context.settings.adapters), str(target.identity_id), str(target.version))
    _listed_clips(target.location).update({row.clip_id: row.base_sha256 for row in rows if row.video_uri})
    return rows


@lru_cache(_CACHED_VERSIONS)
def _listed_clips(_version_location: str | None) -> dict[str, str]:
    """Return the cache of a version's clip ids and base models' hashes, so that a download reads no table."""
    return {}


def _read_row(call: Call, target: Target, clip_id: str) -> MetricRow:
    row = next((row for row in _read_rows(call, target) if row.clip_id == clip_id and row.video_uri), None)
    if row is None:
        raise ApiError(404, "clip_not_found", "the version has no such test clip: list its test clips again")
    return row


def _look_up_clip(call: Call, target: Target, clip_id: str) -> tuple[ReviewCopies, str]:
    """Return a clip's copies and its base model's hash. Only an id that the version's rows hold reaches a path."""
    listed = _listed_clips(target.location)
    base_sha256 = listed[clip_id] if clip_id in listed else _read_row(call, target, clip_id).base_sha256
    copies = ReviewCopies(call.context.settings.adapters, str(target.identity_id), str(target.version), clip_id)
    return copies, base_sha256 or call.context.parts.catalog.base_sha256
