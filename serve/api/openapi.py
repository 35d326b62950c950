"""Completes FastAPI's OpenAPI document, so that client generators can use it."""

from __future__ import annotations

from typing import Any

from fastapi.routing import APIRoute

from serve.api.schemas.video_request import CreateVideo, ExtendVideo
from serve.api.videos.request_body import EXTENSIONS, JSON, MULTIPART

Schema = dict[str, Any]

_REF_TEMPLATE = "#/components/schemas/{model}"


def operation_id(route: APIRoute) -> str:
    """Return a route's operation id, after which generators name their functions. It is the route function's name."""
    return route.name.removeprefix("_")


def complete(document: Schema) -> Schema:
    """Complete an OpenAPI document in place, and return it."""
    schemas = document["components"]["schemas"]
    for route, model in (("/v1/videos", CreateVideo), (EXTENSIONS, ExtendVideo)):
        _add_video_bodies(document["paths"][route]["post"], model, schemas)
    for name in ("HTTPValidationError", "ValidationError"):
        schemas.pop(name, None)
    for schema in schemas.values():
        _name_nullable_types(schema)
        _remove_null_defaults(schema)
    for path in (*document["paths"].values(), *document["webhooks"].values()):
        for operation in path.values():
            operation["responses"].pop("422", None)  # This API reports validation errors as 400.
            _limit_media_types(operation)
    return document


def _add_video_bodies(operation: Schema, model: type[CreateVideo], schemas: Schema) -> None:
    """Describe the body of a video request. FastAPI omits it, because the route parses its body itself."""
    # The Python generator tells the media types of a body apart by their schemas, so each needs its own.
    names = {JSON: model.__name__, MULTIPART: f"{model.__name__}Form"}
    body = model.model_json_schema(ref_template=_REF_TEMPLATE)
    schemas |= body.pop("$defs")
    schemas[names[JSON]] = body
    schemas[names[MULTIPART]] = body | {
        "title": names[MULTIPART],
        "description": f"The fields of `{names[JSON]}` as a multipart form, in which lists and objects are JSON text.",
        "properties": {name: _form_field(field) for name, field in body["properties"].items()},
    }
    content = {media: {"schema": {"$ref": _REF_TEMPLATE.format(model=name)}} for media, name in names.items()}
    operation["requestBody"] = {"required": True, "content": content}


def _form_field(field: Schema) -> Schema:
    """Return a field's schema for a form, which has neither null nor nested values."""
    value = field["anyOf"][0] if "anyOf" in field else field
    if value.get("type") not in ("string", "integer", "number", "boolean"):
        value = {"type": "string"}
    return value | {"description": field["description"]}


def _limit_media_types(operation: Schema) -> None:
    """List only the first media type of a request body, unless the operation has an optional parameter.

    For any other operation with several media types, openapi-python-client 0.29 writes a module that lacks an import.
    """
    if "requestBody" in operation and all(parameter["required"] for parameter in operation.get("parameters", ())):
        first, *_ = operation["requestBody"]["content"].items()
        operation["requestBody"] = operation["requestBody"] | {"content": dict([first])}


def _name_nullable_types(schema: Schema) -> None:
    """Give a nullable enum or object its field's title. The Python generator would otherwise append `Type0`."""
    for field in schema.get("properties", {}).values():
        for option in field.get("anyOf", ()):
            if "title" in field and ("enum" in option or option.get("type") == "object"):
                option.setdefault("title", field["title"])


def _remove_null_defaults(schema: Schema) -> None:
    """Remove `default: null` from an object's fields, as FastAPI does. Generators read it as a value to send."""
    for field in schema.get("properties", {}).values():
        if "default" in field and field["default"] is None:
            del field["default"]
