"""Generates the reference of the HTTP API from the endpoint's OpenAPI document."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any
from unittest import mock

from docs.generators.formatting import code_list, definitions, page, prose, table

_READINESS_PREFIX = "From `/readyz` only: "
_NODE_PREFIX = "a node takes no work, because "
_MOST_FIELDS_WITHOUT_TABLE = 5


def http_page() -> str:
    from serve.api import create_api
    from serve.settings import ServeSettings

    with mock.patch("serve.api.Context"):  # the OpenAPI document needs no database or model
        document = create_api(ServeSettings(), mock.Mock()).openapi()
    blocks = [*_routes(document["paths"])]
    blocks += _events(document["webhooks"])
    blocks += _error_codes()
    blocks += _objects(document["components"]["schemas"])
    introduction = (
        "Send the API key as `Authorization: Bearer KEY`. The endpoint serves the same description at `/openapi.json`. "
        "To get a video, [order it](#post-v1videos), [poll it](#get-v1videosvideo_id) or wait for "
        "[its event](#webhook-events), and [download it](#get-v1videosvideo_idcontent)."
    )
    return page("HTTP API", introduction, *blocks)


def _error_codes() -> Iterator[str]:
    """Describe the error codes in groups, and state once what the descriptions of a group share."""
    from serve.api.errors import ERROR_CODES
    from serve.schema import VIDEO_ERRORS

    request_rows = []
    readiness_errors = {}
    node_errors = {}
    for code, (status, meaning) in sorted(ERROR_CODES.items()):
        if meaning.startswith(_READINESS_PREFIX + _NODE_PREFIX):
            node_errors[code] = meaning.removeprefix(_READINESS_PREFIX + _NODE_PREFIX)
        elif meaning.startswith(_READINESS_PREFIX):
            readiness_errors[code] = meaning.removeprefix(_READINESS_PREFIX)
        else:
            request_rows.append([status, f"`{code}`", prose(meaning)])

    yield "## Error codes"
    yield "A failed request returns one of these codes in `error.code`."
    yield table(["Status", "Code", "Meaning"], sorted(request_rows))
    yield "Only `/readyz` returns the codes of the next two tables, with the status 503."
    yield _code_table("The endpoint is not ready, because", readiness_errors)
    yield _code_table("A node takes no work, because", node_errors)
    yield "A video that fails after it was accepted has the status `failed` and one of these codes in `error.code`."
    yield _code_table("Meaning", VIDEO_ERRORS)


def _code_table(heading: str, meanings: Mapping[str, str]) -> str:
    return table(["Code", heading], [[f"`{code}`", prose(meaning)] for code, meaning in meanings.items()])


def _routes(paths: Mapping[str, Any]) -> Iterator[str]:
    routes = {f"{method.upper()} {path}": route for path, own in paths.items() for method, route in own.items()}
    yield "## Routes"
    for title, route in routes.items():
        yield from (f"### {title}", prose(route.get("description")), _bodies(route))
        yield definitions(_parameters(route))


def _events(webhooks: Mapping[str, Any]) -> Iterator[str]:
    events = {name: own["post"] for name, own in webhooks.items()}
    yield "## Webhook events"
    yield (
        "The endpoint sends these events as JSON in a POST to the `webhook_url` of a video or an identity. Respond "
        "with a 2xx status. After any other result but 410, the event is sent again for about a day."
    )
    rows = [
        [f"`{name}`", _schema_type(event["requestBody"]["content"]["application/json"]["schema"]), event["description"]]
        for name, event in events.items()
    ]
    yield table(["Event", "Body", "Meaning"], rows)
    yield (
        "Each event is signed as Standard Webhooks describes. Verify these headers with a `standardwebhooks` package "
        "or the `openai` client, and [your secret](#post-v1webhook-secretrotate):"
    )
    yield definitions(_parameters(next(iter(events.values()))))


def _parameters(route: Mapping[str, Any]) -> list[tuple[str, ...]]:
    return [
        (f"`{item['name']}`", item["in"], _schema_type(item["schema"]), prose(item.get("description")))
        for item in route.get("parameters", ())
    ]


def _objects(schemas: Mapping[str, Any]) -> Iterator[str]:
    """Describe each object with all of its fields."""
    yield "## Objects"
    for name, schema in sorted(schemas.items()):
        yield from (f"### {name}", prose(schema.get("description")))
        if name.endswith("Form") and name.removesuffix("Form") in schemas:
            # A form's description names the object whose fields it has.
            continue
        fields = dict(schema.get("properties", {}))
        for key, field in list(fields.items()):
            # The row of such a field would give its value twice, as its type and as its meaning.
            if "const" in field and (key == "object" or field.get("description", "").startswith("Always ")):
                value = json.dumps(fields.pop(key)["const"]).strip('"')
                yield f"`{key}` is always `{value}`."
        if fields:
            rows = [[f"`{key}`", _schema_type(field), prose(field.get("description"))] for key, field in fields.items()]
            is_small = len(schema["properties"]) <= _MOST_FIELDS_WITHOUT_TABLE
            yield definitions(rows) if is_small else table(["Field", "Type", "Meaning"], rows)


def _bodies(operation: dict[str, Any]) -> str:
    """Name the objects in an operation's JSON request and successful response."""
    successes = [response for status, response in operation["responses"].items() if status.startswith("2")]
    sentences = []
    for label, message in (("Request body", operation.get("requestBody", {})), ("Response", next(iter(successes), {}))):
        if schema := message.get("content", {}).get("application/json", {}).get("schema"):
            sentences.append(f"{label}: {_schema_type(schema)}.")
    return " ".join(sentences)


def _schema_type(schema: dict[str, Any]) -> str:
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}](#{name.lower()})"
    if "anyOf" in schema or "oneOf" in schema:
        return " or ".join(dict.fromkeys(map(_schema_type, schema.get("anyOf") or schema["oneOf"])))
    if "enum" in schema or "const" in schema:
        return code_list(schema.get("enum") or [schema["const"]])
    if schema.get("type") == "array":
        items = _schema_type(schema["items"])
        return f"list of ({items})" if "anyOf" in schema["items"] else f"list of {items}"
    if "minimum" in schema and "maximum" in schema:
        return f"{schema['type']} from {schema['minimum']:.16g} to {schema['maximum']:.16g}"
    return str(schema.get("type", "any"))
