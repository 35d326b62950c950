"""Tests of request validation against the video model's limits, and of the routes that report those limits.

`client` calls an API for the tiny `face-world` model. It generates 5, 9 or 13 frames of 48x48 pixels at 8 fps, and
reads 19 tokens of a prompt.
"""

from __future__ import annotations

from typing import Any, get_args

import httpx
import pytest
from openai.types import VideoSeconds

from magicid import recipe
from serve.api.schemas.video_request import CreateVideo
from serve.api.videos.model_limits import Limits
from serve.settings import ServeSettings
from tests.serve.calls import error_of, post
from tests.serve.endpoint import Endpoint


@pytest.mark.parametrize(
    ("fields", "param", "message"),
    [
        ({"prompt": None}, "prompt", "required"),
        ({"prompt": "  \n"}, "prompt", "must not be blank"),
        ({"prompt": "a\x00b"}, "prompt", "U+0000"),
        ({"prompt": "x" * 4001}, "prompt", "4000"),
        ({"seconds": "6.6"}, "seconds", "at most 4 times the model's longest clip, 1.625 at 8 fps"),
        ({"seconds": "nan"}, "seconds", "a number above 0"),
        ({"seconds": "0"}, "seconds", "a number above 0"),
        ({"seconds": "1e999"}, "seconds", "a number above 0"),
        ({"num_frames": 12}, "num_frames", "one of 5, 9, 13"),
        ({"num_frames": 17}, "num_frames", "one of 5, 9, 13"),
        ({"num_frames": True}, None, "num_frames must not be true"),
        ({"num_frames": 5, "seconds": "1.625"}, "num_frames", "differ"),
        ({"size": "1280x704"}, "size", "no side above 192 (4 times the model's longer side)"),
        ({"size": "0x48"}, "size", "WIDTHxHEIGHT"),
        ({"size": "48"}, "size", "pattern"),
        ({"num_inference_steps": 101}, "num_inference_steps", "at most 100"),
        ({"guidance_scale": 0}, "guidance_scale", "greater than or equal to 1"),
        ({"seed": -1}, "seed", "greater than or equal to 0"),
        ({"negative_prompt": "blurry"}, "negative_prompt", "without classifier-free guidance"),
        ({"frames": 5}, None, "unknown field 'frames'"),
        ({"lora": {"path": "/etc/passwd"}}, "lora", "not a path"),
        ({"lora": {"name": "../ada"}}, "lora", "not a path"),
        ({"lora": {"name": "s3://bucket/ada"}}, "lora", "not a path"),
        ({"lora": {"name": "ada\\x"}}, "lora", "not a path"),
        ({"lora": {"name": "ada.safetensors"}}, "lora", "not a path"),
        ({"lora": "{"}, "lora", "must be JSON"),
        ({"lora": "[" * 50_000}, "lora", "must be JSON"),
        ({"lora": {"name": "ada", "scale": 3}}, "lora.scale", "less than or equal to 2"),
        ({"lora": {"scale": 0.5}}, "lora", "name one"),
        ({"webhook_url": "https://example.com/"}, "webhook_url", "not set up"),
    ],
)
def test_invalid_field_is_named_and_nothing_is_queued(
    endpoint: Endpoint, client: httpx.Client, fields: dict[str, Any], param: str | None, message: str
) -> None:
    error = error_of(client.post("/v1/videos", json={"prompt": "a person nods", **fields}), 400)
    assert (error["type"], error["param"]) == ("invalid_request_error", param)
    assert message in error["message"]
    assert endpoint.jobs.open_work().queued == 0


def test_overlong_prompt_is_rejected_with_its_length_and_the_limit(endpoint: Endpoint, client: httpx.Client) -> None:
    fits = " ".join(["nods"] * 19)
    assert post(client, prompt=fits)["prompt"] == fits
    error = error_of(client.post("/v1/videos", json={"prompt": fits + " nods"}), 400)
    assert error["param"] == "prompt"
    assert "nods" not in str(error)
    assert error["message"].startswith("prompt has 20 tokens, of which the video model reads the first 19")


def test_limits_and_prompt_length_routes_match_validation(client: httpx.Client) -> None:
    limits = client.get("/v1/limits").json()
    assert (limits["num_frames"], limits["max_inference_steps"]) == ([5, 9, 13], 100)
    video = post(client)
    assert {name: video[name] for name in limits["defaults"]} == limits["defaults"]
    measured = client.post("/v1/prompts/length", json={"prompt": " ".join(["nods"] * 20)}).json()
    assert (measured["tokens"], measured["limit"]) == (20, 19)
    assert error_of(client.post("/v1/prompts/length", json={"prompt": "x" * 4001}), 400)["param"] == "prompt"


def test_seconds_round_to_the_nearest_supported_length(endpoint: Endpoint, client: httpx.Client) -> None:
    actual = {
        requested: post(client, seconds=requested)["seconds"] for requested in ("0.1", "1", "1.3", "1.6", "4", "6.5")
    }
    assert actual == {"0.1": "0.625", "1": "1.125", "1.3": "1.125", "1.6": "1.625", "4": "1.625", "6.5": "1.625"}


@pytest.mark.parametrize("seconds", [*get_args(VideoSeconds), "16", "20"])  # `videos.extend` documents the last two.
def test_the_openai_clients_durations_give_the_longest_clip(seconds: str) -> None:
    limits = Limits(recipe.load("wan22-5b", {"backbone.path": "world:video"}), ServeSettings())
    (request,) = limits.requests(CreateVideo(prompt="a person nods", seconds=seconds))
    assert (request.frames, request.seconds) == (61, "2.54167")


@pytest.mark.parametrize(
    ("recipe_name", "requested", "expected"),
    [
        ("face-world", "24x48", "32x48"),
        ("face-world", "1x1", "16x16"),
        ("face-world", "1280x720", "48x48"),
        ("hunyuan-480p", "1280x720", "832x480"),
        ("hunyuan-480p", "1024x1792", "480x832"),
        ("hunyuan-480p", "640x480", "640x480"),
        ("hunyuan-480p", "1024x1024", "624x624"),
        ("hunyuan-480p", "3328x1920", "832x480"),
        ("hunyuan-paper", "720x1280", "720x1280"),
        ("hunyuan-paper", "1792x1024", "1280x720"),
        ("wan22-5b", "1280x720", "1280x704"),
        ("wan22-5b", "1024x1024", "928x928"),
        ("wan22-5b", "500x500", "512x512"),
        ("wan22-5b", "928x960", "928x960"),  # Stored videos have this size, and can be continued.
    ],
)
def test_size_rounds_to_the_nearest_supported_size(recipe_name: str, requested: str, expected: str) -> None:
    model = recipe.load(recipe_name, {"backbone.path": "world:video"})
    body = CreateVideo(prompt="a person nods", size=requested)
    assert Limits(model, ServeSettings()).requests(body)[0].size == expected
