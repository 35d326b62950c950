"""Routes that show the photos of a model's person to the owner or an admin.

For a person who was enrolled over HTTP, the routes return the current uploads. A person from the operator's table (the
manifest) has no uploads, so the routes return the copies that the training job stored in the run directory.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Literal
from urllib.parse import quote

from fastapi import APIRouter, Path, Response
from fastapi.concurrency import run_in_threadpool
from pydantic import BaseModel, Field

from magicid.people.images.photos import read_image
from magicid.runs.directory import Run
from serve.api.call import Authorized, Call
from serve.api.errors import ApiError
from serve.api.people import enrolment_lookup, own_ids
from serve.api.people.enrolment_lookup import StoredName
from serve.api.photos.thumbnails import JPEG_RESPONSE, retrieve_thumbnail
from serve.api.schemas.fields import constant
from serve.enrolment.thumbnails import MEDIA_TYPE, encode_thumbnail
from serve.records.enrolment_photos import digest
from serve.records.enrolment_rows import Enrolment, UnknownPhoto
from serve.run_people import photo_paths
from serve.schema import Target
from serve.slow_work import IMAGE_DEADLINE_S

ModelName = Annotated[str, Path(description="The `id` of a person's model in GET /v1/models.")]

router = APIRouter()


class ModelPhoto(BaseModel):
    """An accepted photo of a model's person."""

    file_id: str = Field(description="The photo's name, which `input_reference` takes.")
    thumbnail_url: str | None = Field(description="The path of a small JPEG, if there is one. It needs the API key.")


class ModelPhotoList(BaseModel):
    """The accepted photos of a model's person."""

    object: Literal["list"] = constant("list")
    data: list[ModelPhoto] = Field(description="The photos. An imported adapter has none.")


@router.get("/v1/models/{model}/avatar", **JPEG_RESPONSE)
async def retrieve_avatar(call: Authorized, model: ModelName) -> Response:
    """Return a small square JPEG of a model's person. This requires the owner's key or an admin's.

    It also works for people who were trained from a manifest.
    """
    return await _thumbnail(call, lambda: _find_avatar(call, model))


def _find_avatar(call: Call, model: str) -> Response | str:
    target = own_ids.resolve(call, model, draw=1.0)
    if enrolment := authorize_photos(call, target):
        if photo := enrolment_lookup.avatar_photo(enrolment_lookup.describe_photos(call, enrolment)):
            return retrieve_thumbnail(call, enrolment.identity_id, photo.name)
        # Earlier versions stored no thumbnails. The job's copies stand in, unless they may include a deleted photo.
        if enrolment.trained_photos != digest(call.context.parts.photos.of(enrolment.identity_id)):
            return _locate_copy(call, None)
    return _locate_copy(call, next(iter(training_photo_paths(call, target).values()), None))


@router.get("/v1/models/{model}/photos")
def list_model_photos(call: Authorized, model: ModelName) -> ModelPhotoList:
    """List the accepted photos of a model's person. This requires the owner's key or an admin's."""
    target = own_ids.resolve(call, model, draw=1.0)
    if enrolment := authorize_photos(call, target):
        urls = {photo.name: photo.thumbnail_url for photo in enrolment_lookup.describe_photos(call, enrolment)}
    else:
        folder = f"/v1/models/{quote(target.model, safe='')}/photos"
        urls = {name: f"{folder}/{name}/thumbnail" for name in training_photo_paths(call, target)}
    return ModelPhotoList(data=[ModelPhoto(file_id=name, thumbnail_url=url) for name, url in urls.items()])


@router.get("/v1/models/{model}/photos/{name}/thumbnail", **JPEG_RESPONSE)
async def retrieve_model_thumbnail(call: Authorized, model: ModelName, name: StoredName) -> Response:
    """Return a small square JPEG of a photo of a model's person. This requires the owner's key or an admin's."""
    return await _thumbnail(call, lambda: _find_thumbnail(call, model, name))


def _find_thumbnail(call: Call, model: str, name: str) -> Response | str:
    target = own_ids.resolve(call, model, draw=1.0)
    if enrolment := authorize_photos(call, target):
        return retrieve_thumbnail(call, enrolment.identity_id, name)
    return _locate_copy(call, training_photo_paths(call, target).get(name))


def may_see_photos(call: Call, owner: str | None) -> bool:
    """Return whether the key may see the photos of this owner's people. A grant does not allow that."""
    return call.tenant.reviews_everyone or owner == call.tenant.name


def authorize_photos(call: Call, target: Target) -> Enrolment | None:
    """Check that the key may see the photos of an adapter's person, and return their enrolment if they have one.

    Raises:
        UnknownPhoto: The target is the base model.
        ApiError: 403 if the key is not the owner's, a reviewer's or an admin's.
        Refused, IdentityBlocked: The person may not be shown.
    """
    if target.identity_id is None:
        raise UnknownPhoto("the base model shows no person", "name a person's model from GET /v1/models")
    if not may_see_photos(call, target.owner):
        message = "only the identity's owner, a reviewer or an admin may review it, or see or animate its photos"
        raise ApiError(403, "not_the_owner", message, param="model")
    call.context.check_permission([target])
    enrolment = call.context.parts.enrolments.find(
        target.identity_id, call.tenant.name, admin=call.tenant.reviews_everyone
    )
    # `find` also matches own ids, and one of them may equal the id of a manifest's person.
    return enrolment if enrolment and enrolment.identity_id == target.identity_id else None


def training_photo_paths(call: Call, target: Target) -> dict[str, str]:
    """Return the run-relative paths of the job's copies that are not taken down, by file name. Raises StorageError."""
    return photo_paths(Run(call.context.settings.adapters), call.jobs, str(target.identity_id), target.owner)


def _locate_copy(call: Call, uri: str | None) -> str:
    run = Run(call.context.settings.adapters)
    if uri is None or not run.has(uri):
        raise UnknownPhoto("this endpoint has no such thumbnail of the person", "show a placeholder instead")
    return run.path(uri)


async def _thumbnail(call: Call, find: Callable[[], Response | str]) -> Response:
    """Return a stored thumbnail at once, or crop the job's copy of the photo in the tenant's turn.

    Args:
        find: Returns the stored thumbnail or the copy's location. The job wrote that PNG, so the API may decode it.
    """

    def crop() -> Response:
        current = find()  # The photo or its person may have been taken down during the wait.
        if isinstance(current, Response):
            return current
        return Response(encode_thumbnail(read_image(current)), media_type=MEDIA_TYPE)

    if isinstance(found := await run_in_threadpool(find), Response):
        return found
    return await call.context.queues.small_images.run(call.tenant.name, crop, IMAGE_DEADLINE_S)
