"""The shipped Serve config and Grafana dashboard match the code, and invalid settings are rejected."""

from __future__ import annotations

import json
import re

import pytest
import yaml
from ray.serve.schema import ServeDeploySchema

from magicid import recipe
from magicid.errors import RecipeError
from serve import settings
from serve.app import app
from serve.enrolment.video_process import TIME_LIMIT_S
from serve.middleware.uploads import VIDEO_UPLOAD_S
from tests.ray_jobs.job import ROOT


def test_the_serve_config_builds_the_application() -> None:
    config = ServeDeploySchema.model_validate(yaml.safe_load((ROOT / "serve/config.yaml").read_text()))
    (application,) = config.applications
    assert application.import_path == "serve.app:app"
    loaded = settings.load(application.args)
    assert loaded.recipe in recipe.shipped()
    assert app(application.args) is not None


def test_a_stopping_api_has_time_to_receive_and_decode_a_video() -> None:
    api = app({"enrolment": True})._bound_deployment
    assert api._deployment_config.graceful_shutdown_timeout_s > VIDEO_UPLOAD_S + TIME_LIMIT_S


@pytest.mark.parametrize(
    ("values", "named"),
    [
        ({"max_bach": "4"}, "max_bach"),
        ({"max_batch": "0"}, "max_batch"),
        ({"drain_s": "x"}, "drain_s"),
        ({"min_replicas": "2"}, "min_replicas"),
    ],
)
def test_the_error_names_an_invalid_setting(values: dict[str, str], named: str) -> None:
    with pytest.raises(RecipeError, match=rf"endpoint setting {named}:"):
        settings.load(values)


@pytest.mark.parametrize(
    ("origin", "advice"),
    [
        ("*", "name each site, such as https://app.example.com"),
        ("https://*.example.com", "name each site"),
        ("null", "name each site"),
        ("file:///home", "name each site"),
        ("https://app.example.com/", "use https://app.example.com"),
        ("app.example.com", "use https://app.example.com"),
        ("HTTPS://App.example.com:443/page", "use https://app.example.com"),
        ("http://localhost:80", "use http://localhost"),
        ("https://bücher.example", "use https://xn--bcher-kva.example"),
        ("http://a:x", "name each site"),
    ],
)
def test_an_origin_that_no_browser_would_send_is_rejected_at_startup(origin: str, advice: str) -> None:
    with pytest.raises(RecipeError, match=r"endpoint setting allowed_origins: ") as caught:
        settings.load({"allowed_origins": f"http://localhost:3000,{origin}"})
    assert advice in caught.value.problem


def test_a_url_as_the_local_data_folder_causes_a_warning(caplog) -> None:
    settings.load({"clips": "s3://bucket/clips"})
    assert not caplog.text
    settings.load({"data": "s3://bucket/data"})
    assert "give data a local path" in caplog.text


def test_the_dashboard_queries_only_metrics_that_exist() -> None:
    board = json.loads((ROOT / "cluster/grafana/magicid.json").read_text())
    queried = set(
        re.findall(r"magicid_\w+", " ".join(t["expr"] for panel in board["panels"] for t in panel["targets"]))
    )
    source = "".join((ROOT / file).read_text() for file in ("serve/metrics.py", "serve/replica/metrics.py"))
    known = set(re.findall(r"\"(magicid_\w+?)\"", source)) | {
        f"magicid_cache_{n}" for n in ("hits", "misses", "evictions")
    }
    bare = {re.sub(r"_(bucket|sum|count|total)$", "", name) for name in queried}
    assert bare <= known
    assert len(bare) >= 10
