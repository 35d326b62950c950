"""Tests that run every supported method of the unmodified `openai` client against the API.

The tenant team-a may use the base model `BASE` and ada's adapter, but not bruno's. The model's longest clip lasts
1.625 s at 48x48 pixels. Videos stay queued unless `endpoint.replica()` simulates a worker.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import openai
import pytest
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from magicid import storage
from tests.serve.endpoint import BASE, Endpoint, Server, publish
from tests.serve.openai_client import connect

# The client deprecates this resource because OpenAI's service is ending. This API still implements its interface.
pytestmark = pytest.mark.filterwarnings("ignore:The Sora API:DeprecationWarning")


@pytest.fixture
def endpoint(tmp_path: Path) -> Endpoint:
    return Endpoint(tmp_path)


@pytest.fixture
def server(endpoint: Endpoint) -> Iterator[Server]:
    with Server(endpoint.app) as running:
        yield running


def test_video_is_created_retrieved_downloaded_and_deleted(endpoint: Endpoint, server: Server, tmp_path: Path) -> None:
    with connect(server, endpoint.keys["team-a"]) as client, endpoint.replica():
        video = client.videos.create_and_poll(prompt="a person nods", model=f"{BASE}:ada", poll_interval_ms=20)
        assert (video.object, video.status, video.progress) == ("video", "completed", 100)
        assert (video.model, video.prompt) == (f"{BASE}:ada@{endpoint.ada.version}", "a person nods")
        assert (video.seconds, video.size, video.error) == ("1.625", "48x48", None)
        assert (video.completed_at or 0) >= video.created_at
        assert client.videos.retrieve(video.id) == video
        client.videos.download_content(video.id).write_to_file(tmp_path / "clip.mp4")
        assert (tmp_path / "clip.mp4").read_bytes() == storage.read_bytes(
            endpoint.file(endpoint.jobs.get(video.id, None))
        )
        assert client.videos.download_content(video.id, variant="thumbnail").content[8:12] == b"WEBP"
        assert client.videos.download_content(video.id, variant="spritesheet").content[:2] == b"\xff\xd8"
        deleted = client.videos.delete(video.id)
        assert (deleted.id, deleted.deleted, deleted.object) == (video.id, True, "video.deleted")
        with pytest.raises(openai.NotFoundError):
            client.videos.retrieve(video.id)


def test_list_iterates_over_all_pages(endpoint: Endpoint, server: Server) -> None:
    with connect(server, endpoint.keys["team-a"]) as client:
        created = [client.videos.create(prompt=f"take {n}", extra_body={"seed": n}).id for n in range(5)]
        assert [video.id for video in client.videos.list(limit=2)] == created[::-1]
        assert [video.id for video in client.videos.list(limit=2, order="asc")] == created
        models = list(client.models.list())
        assert [model.id for model in models] == [BASE, f"{BASE}:ada"]
        assert [client.models.retrieve(model.id) for model in models] == models
        assert client.models.retrieve(f"{BASE}:ada@latest") == models[1]
        with pytest.raises(openai.NotFoundError) as unknown:
            client.models.retrieve(f"{BASE}:bruno")
        assert unknown.value.code == "model_not_found"


def test_unsupported_methods_return_not_offered(endpoint: Endpoint, server: Server) -> None:
    with connect(server, endpoint.keys["team-a"]) as client:
        video = client.videos.create(prompt="a person nods")
        assert video.remixed_from_video_id is None
        for call in (
            lambda: client.videos.remix(video.id, prompt="b"),
            lambda: client.videos.edit(prompt="b", video=b"mp4"),
            lambda: client.videos.create_character(name="b", video=b"mp4"),
            lambda: client.videos.get_character("char_1"),
        ):
            with pytest.raises(openai.NotFoundError, match="not offered") as rejected:
                call()
            assert rejected.value.code == "not_offered"


def test_extra_fields_go_in_extra_body(endpoint: Endpoint, server: Server) -> None:
    with connect(server, endpoint.keys["team-a"]) as client:
        extra = {"lora": {"name": "ada", "scale": 0.75}, "num_frames": 9, "num_inference_steps": 4, "seed": 11}
        video = client.videos.create(prompt="a person jumps", size="32x32", extra_body=extra)  # type: ignore[arg-type]
    request = endpoint.jobs.get(video.id, None).request
    assert (request.frames, request.steps, request.seed, request.lora_scale) == (9, 4, 11, 0.75)
    assert (request.width, request.height) == (32, 32)


def test_a_person_and_a_style_go_in_extra_body(endpoint: Endpoint, server: Server) -> None:
    publish(endpoint.run, "oil", "team-a")
    with connect(server, endpoint.keys["team-a"]) as client:
        loras = [{"name": "ada", "scale": 0.75}, {"name": "oil", "scale": 0}]
        video = client.videos.create(prompt="a person jumps", extra_body={"lora": loras})
    used = [(adapter.target.identity_id, adapter.scale) for adapter in endpoint.jobs.get(video.id, None).adapters]
    assert used == [("ada", 0.75), ("oil", 0.0)]


def test_client_lengths_and_sizes_round_to_supported_values(endpoint: Endpoint, server: Server) -> None:
    with connect(server, endpoint.keys["team-a"]) as client:
        for seconds in ("4", "8", "12"):
            video = client.videos.create(prompt="a person jumps", seconds=seconds, size="1280x720")
            assert (video.seconds, video.size) == ("1.625", "48x48")


def test_errors_map_to_the_client_exceptions_and_are_not_retried(endpoint: Endpoint, server: Server) -> None:
    with connect(server, endpoint.keys["team-a"]) as client:
        with pytest.raises(openai.BadRequestError) as rejected:
            client.videos.create(prompt="a", seconds="13")
        body = rejected.value
        assert (body.param, body.code, body.type) == ("seconds", "invalid_value", "invalid_request_error")
        assert "the model's longest clip, 1.625 at 8 fps" in body.message
        assert str(rejected.value.request_id).startswith("req_")
        with pytest.raises(openai.NotFoundError) as unknown:
            client.videos.create(prompt="a", model="sora-2")
        assert unknown.value.code == "model_not_found"
        with pytest.raises(openai.ConflictError) as early:  # the client retries 409 by default
            client.videos.download_content(client.videos.create(prompt="a").id)
        assert early.value.response.headers["x-should-retry"] == "false"
        assert early.value.response.request.headers["x-stainless-retry-count"] == "0"
    with connect(server, "mid_" + "x" * 40) as stranger, pytest.raises(openai.AuthenticationError):
        stranger.videos.list()
    endpoint.keys["small"] = endpoint.tenants.add("small", max_open=1)
    with connect(server, endpoint.keys["small"]) as client:
        client.videos.create(prompt="a")
        with pytest.raises(openai.RateLimitError) as full:
            client.with_options(max_retries=0).videos.create(prompt="b")
        assert full.value.code == "quota_exceeded"


def test_a_failed_video_ends_the_polling(endpoint: Endpoint, server: Server) -> None:
    with connect(server, endpoint.keys["team-a"]) as client:
        video = client.videos.create(prompt="a")
        endpoint.jobs.cancel(video.id, "team-a")
        ended = client.videos.poll(video.id)
    assert ended.status == "failed"
    assert ended.error is not None
    assert ended.error.code == "cancelled"


class ResponseDropper:
    """Lets the app process the first `times` POSTs, but aborts the connection before responding."""

    def __init__(self, app: ASGIApp, times: int) -> None:
        self.app = app
        self.remaining = times
        self.posts = 0
        self.server: Server | None = None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        is_post = scope["type"] == "http" and scope["method"] == "POST"
        self.posts += is_post
        if not is_post or not self.remaining:
            await self.app(scope, receive, send)
            return

        async def discard(_: Message) -> None:
            return

        self.remaining -= 1
        await self.app(scope, receive, discard)
        assert self.server is not None
        for connection in list(self.server.server_state.connections):
            connection.transport.abort()  # type: ignore[union-attr]


def test_retry_after_a_lost_response_creates_only_one_video(endpoint: Endpoint) -> None:
    dropper = ResponseDropper(endpoint.app, times=2)
    with Server(dropper) as server, connect(server, endpoint.keys["team-a"]) as client:
        dropper.server = server
        video = client.videos.create(prompt="a person nods", model=f"{BASE}:ada")
    assert dropper.posts == 3
    jobs, _ = endpoint.jobs.list(None)
    assert [job.id for job in jobs] == [video.id]


def test_a_stranger_survives_form_data_and_other_spellings_get_advice(endpoint, server):
    publish(endpoint.run, "chidi", "team-a")
    prompt = "a {class_word}, a {class_word} and a {class_word} talk"
    with connect(server, endpoint.keys["team-a"]) as client:

        def create(stranger):
            people = ["ada", stranger, "chidi"]
            return client.videos.with_raw_response.create(prompt=prompt, extra_body={"people": people})

        assert [name is None for name in create("(stranger)").parse().people] == [False, True, False]
        assert "(stranger)" in create(None).headers["x-magicid-warning"]
        with pytest.raises(openai.NotFoundError, match=r"\(stranger\)"):
            create("null")


def test_a_filtered_list_is_complete_while_its_videos_are_deleted(endpoint, server):
    with connect(server, endpoint.keys["team-a"]) as client:
        created = [client.videos.create(prompt="a", extra_body={"metadata": {"odd": n % 2}}).id for n in range(6)]
        odd = client.videos.list(limit=1, order="asc", extra_query={"metadata": {"odd": "1"}})
        assert [client.videos.delete(video.id).id for video in odd] == created[1::2]
