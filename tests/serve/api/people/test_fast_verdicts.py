"""The endpoint of a run that judges fast clips: its default mode, its warning, and the mode in its responses."""

import pytest
from starlette.testclient import TestClient

from magicid import recipe, storage
from magicid.errors import RecipeError
from serve import parts, review
from serve.api.videos.model_limits import Limits
from serve.settings import ServeSettings
from tests.distillation import with_fast
from tests.reviews import store_test_clips
from tests.serve.calls import post
from tests.serve.endpoint import BASE, Endpoint, publish

FAST_RUN = {"evaluation.quality": "fast"}
BY_DEFAULT = {"fast.by_default": True}


@pytest.fixture(scope="module")
def with_lora(tmp_path_factory):
    return with_fast(recipe.load(BASE), tmp_path_factory.mktemp("lora"))


def store_recipe(folder, settings):
    storage.write_bytes(file := str(folder / "run" / "recipe.toml"), settings.to_toml().encode())
    return file


def client_of(endpoint):
    return TestClient(endpoint.app, headers={"Authorization": f"Bearer {endpoint.keys['root']}"})


@pytest.mark.parametrize(
    ("keys", "values", "default"),
    [
        (FAST_RUN, {}, "standard"),
        (FAST_RUN | BY_DEFAULT, {}, "fast"),
        (FAST_RUN | BY_DEFAULT, {"default_quality": "standard"}, "standard"),
    ],
)
def test_the_recipe_decides_the_default_unless_a_setting_or_the_request_does(
    with_lora, tmp_path, keys, values, default
):
    file = store_recipe(tmp_path, with_lora.with_overrides(keys))
    client = client_of(Endpoint(tmp_path, recipe=file, **values))
    assert client.get("/v1/limits").json()["defaults"]["quality"] == post(client)["quality"] == default
    assert post(client, quality="standard")["quality"] == post(client, num_inference_steps=9)["quality"] == "standard"
    assert post(client, quality="fast")["quality"] == "fast"


def test_a_missing_lora_stops_an_endpoint_whose_recipe_serves_fast_videos(with_lora, tmp_path):
    missing = with_lora.with_overrides(BY_DEFAULT | {"fast.lora": str(tmp_path / "missing")})
    with pytest.raises(RecipeError, match=r"fast\.by_default.*default_quality=standard"):
        Limits(missing, ServeSettings())
    assert Limits(missing, ServeSettings(default_quality="standard")).describe().qualities == ["standard"]


@pytest.mark.parametrize("start", [parts.check, parts.open_parts])
@pytest.mark.parametrize(
    ("keys", "values", "warning"),
    [
        ({}, {}, ""),
        (FAST_RUN | BY_DEFAULT, {}, ""),
        ({"evaluation.quality": "both"}, {"default_quality": "fast"}, ""),
        (FAST_RUN, {}, "standard by default, but the run's verdicts and reviews judge only fast clips"),
        (FAST_RUN | BY_DEFAULT, {"recipe": BASE}, "judge only fast clips"),
        ({}, {"default_quality": "fast"}, "fast by default, but the run's verdicts and reviews judge only standard"),
        ({"evaluation.clips": 0}, {}, "the run generates no test clips"),
    ],
)
def test_a_default_that_the_run_has_not_judged_gets_a_warning(
    with_lora, tmp_path, caplog, start, keys, values, warning
):
    file = store_recipe(tmp_path, with_lora.with_overrides(keys))
    start(ServeSettings(**{"recipe": file, "adapters": str(tmp_path / "run"), "data": str(tmp_path / "data")} | values))
    logged = [message for message in caplog.messages if "by default" in message]
    assert [warning in message for message in logged] == [True] * bool(warning)


@pytest.mark.parametrize("quality", ["fast", "standard"])
def test_responses_name_the_mode_of_the_run_not_of_the_endpoints_recipe(with_lora, tmp_path, quality):
    store_recipe(tmp_path, with_lora.with_overrides({"evaluation.quality": quality}))
    endpoint = Endpoint(tmp_path, enrolment=True)
    store_test_clips(endpoint.run, endpoint.ada)
    client = client_of(endpoint)
    model = f"/v1/models/{BASE}:ada"
    enrolment = {"id": "new", "consent": "form 7", "consent_status": "granted"}
    named = [
        client.get(f"{model}/verdict").json()["quality"],
        client.get(f"{model}/test-clips").json()["quality"],
        client.get(model).json()["test_clip_quality"],
        client.get("/v1/reviews").json()["data"][0]["test_clip_quality"],
        client.get("/v1/reviews/summary").json()["test_clip_quality"],
        client.post("/v1/identities", json=enrolment).json()["test_clip_quality"],
    ]
    assert named == [quality] * len(named)
    assert client.get(f"/v1/models/{BASE}:bruno/verdict").json()["quality"] is None, "he has no test clips"


def test_the_review_command_needs_no_distillation_lora(with_lora, tmp_path, caplog):
    store_recipe(tmp_path, with_lora.with_overrides(FAST_RUN | BY_DEFAULT | {"fast.lora": str(tmp_path / "missing")}))
    run = str(tmp_path / "run")
    store_test_clips(run, publish(run, "ada", "team-a"))
    key = "k" * 40
    client = TestClient(review.create_review_app(run, tmp_path, "me", key), headers={"Authorization": f"Bearer {key}"})
    assert client.get("/v1/reviews").json()["data"][0]["test_clip_quality"] == "fast"
    assert "by default" not in caplog.text
