"""Fuzz the API with valid and invalid requests from its OpenAPI document. Every response must match it."""

from __future__ import annotations

from collections.abc import Iterator

import hypothesis
import pytest
import schemathesis
from hypothesis import strategies as st
from schemathesis import Case, GenerationMode
from schemathesis.checks import not_a_server_error
from schemathesis.schemas import BaseSchema
from schemathesis.specs.openapi.checks import (
    content_type_conformance,
    response_schema_conformance,
    status_code_conformance,
)

from serve.schema import Target, VideoRequest
from tests.serve.endpoint import BASE, FPS, FRAMES, SIDE, Endpoint, Server

OPERATIONS = [
    ("POST", "/v1/videos"),
    ("POST", "/v1/videos/extensions"),
    ("GET", "/v1/videos"),
    ("GET", "/v1/videos/{video_id}"),
    ("GET", "/v1/videos/{video_id}/content"),
    ("POST", "/v1/videos/{video_id}/cancel"),
    ("POST", "/v1/videos/cancel"),
    ("DELETE", "/v1/videos/{video_id}"),
    ("GET", "/v1/limits"),
    ("POST", "/v1/prompts/length"),
    ("GET", "/v1/caller"),
    ("POST", "/v1/webhook-secret/rotate"),
    ("GET", "/v1/usage"),
    ("GET", "/v1/usage.csv"),
    ("GET", "/v1/models"),
    ("GET", "/v1/models/{model}"),
    ("GET", "/v1/models/{model}/verdict"),
    ("DELETE", "/v1/identities/{identity_id}"),
    ("GET", "/v1/enrolment"),
    ("POST", "/v1/identities"),
    ("GET", "/v1/identities"),
    ("GET", "/v1/identities/{identity_id}"),
    ("POST", "/v1/identities/{identity_id}/train"),
    ("POST", "/v1/identities/{identity_id}/cancel"),
    ("POST", "/v1/identities/{identity_id}/rollback"),
    ("PUT", "/v1/identities/{identity_id}/consent"),
    ("PUT", "/v1/identities/{identity_id}/block"),
    ("DELETE", "/v1/identities/{identity_id}/block"),
    ("PUT", "/v1/identities/{identity_id}/verification"),
    ("PUT", "/v1/identities/{identity_id}/video"),
    ("PUT", "/v1/identities/{identity_id}/photos/{name}"),
    ("DELETE", "/v1/identities/{identity_id}/photos/{name}"),
    ("DELETE", "/v1/identities/{identity_id}/photos/{name}/take-down"),
    ("GET", "/v1/identities/{identity_id}/photos/{name}/thumbnail"),
    ("GET", "/v1/identities/{identity_id}/stills"),
    ("GET", "/v1/identities/{identity_id}/stills/{name}"),
    ("GET", "/v1/models/{model}/avatar"),
    ("GET", "/v1/models/{model}/photos"),
    ("GET", "/v1/models/{model}/photos/{name}/thumbnail"),
    ("GET", "/v1/reviews"),
    ("GET", "/v1/reviews/summary"),
    ("PUT", "/v1/reviews/sessions/{session_id}"),
    ("DELETE", "/v1/reviews/sessions/{session_id}"),
    ("PUT", "/v1/models/{model}/decision"),
    ("GET", "/v1/models/{model}/test-clips"),
    ("GET", "/v1/models/{model}/test-clips/{clip_id}"),
    ("GET", "/v1/models/{model}/training-photos/{name}"),
    ("GET", "/healthz"),
    ("GET", "/readyz"),
    ("GET", "/metrics"),
]
CHECKS = [not_a_server_error, status_code_conformance, content_type_conformance, response_schema_conformance]


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Endpoint:
    """Create one endpoint that all examples share."""
    created = Endpoint(tmp_path_factory.mktemp("hostile"), dedupe_s=0, max_queued=100_000, enrolment=True)
    created.keys["fuzz"] = created.tenants.add("fuzz", requests_per_minute=10**9, max_open=10**6, grants=["ada"])
    return created


def finished_video(endpoint: Endpoint) -> str:
    """Return the id of a completed video of the fuzzing tenant, creating one if the fuzzer deleted the last."""
    for job in endpoint.jobs.list("fuzz", limit=100, order="asc")[0]:
        if job.video_uri is not None:
            return job.id
    request = VideoRequest("a person nods", FRAMES, SIDE, SIDE, FPS, steps=12, guidance_scale=5.0, seed=1)
    created, _ = endpoint.jobs.create("fuzz", Target(BASE), request, request_id="r", dedupe_key="k", dedupe_s=0)
    while (job := endpoint.claim()).id != created.id:
        endpoint.jobs.cancel(job.id, None)
        endpoint.jobs.leases.fail(job.id, job.fence, "cancelled")
    return endpoint.finish(job).id


@pytest.fixture(scope="module")
def server(endpoint: Endpoint) -> Iterator[Server]:
    with Server(endpoint.app) as running:
        yield running


@pytest.fixture(scope="module")
def document(server: Server) -> BaseSchema:
    return schemathesis.openapi.from_url(f"{server.address}/openapi.json")


def test_every_documented_operation_is_fuzzed(document: BaseSchema) -> None:
    operations = [result.ok() for result in document.get_all_operations()]  # type: ignore[union-attr]
    assert {(operation.method.upper(), operation.path) for operation in operations} == set(OPERATIONS)


@pytest.mark.parametrize(
    "examples", [pytest.param(8, marks=pytest.mark.slow), pytest.param(200, marks=pytest.mark.soak)]
)
@pytest.mark.parametrize(("method", "path"), OPERATIONS)
def test_no_request_makes_the_endpoint_fail(
    method: str, path: str, examples: int, document: BaseSchema, endpoint: Endpoint
) -> None:
    operation = document[path][method]
    headers = {"Authorization": f"Bearer {endpoint.keys['fuzz']}"}
    valid = operation.as_strategy(generation_mode=GenerationMode.POSITIVE)
    invalid = operation.as_strategy(generation_mode=GenerationMode.NEGATIVE)

    @hypothesis.settings(max_examples=examples, suppress_health_check=list(hypothesis.HealthCheck))
    @hypothesis.given(case=valid | invalid, use_real_video=st.booleans())
    def send(case: Case, use_real_video: bool) -> None:
        if use_real_video and "video_id" in case.path_parameters:  # a random id never names an existing video
            case.path_parameters["video_id"] = finished_video(endpoint)
        case.call_and_validate(headers=headers, checks=CHECKS)

    send()
