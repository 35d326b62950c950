"""The manual's commands replace an API key while the endpoint keeps running."""

import shlex
import time

import httpx
import pytest
from typer.testing import CliRunner

from serve import admin
from tests.serve.documented import section_blocks

PLANNED, AFTER_A_LEAK = section_blocks("tenants.md", "Rotate a key")
DAY_S = 24 * 3600


@pytest.fixture(autouse=True)
def without_key_cache(monkeypatch):
    monkeypatch.setattr("serve.records.tenants.KEY_CACHE_S", 0)


@pytest.fixture
def video(endpoint, client):
    client.post(
        "/v1/videos", json={"model": f"{endpoint.settings.recipe}:ada", "prompt": "a person"}
    ).raise_for_status()
    return client.get(f"/v1/videos/{endpoint.finish(endpoint.claim()).id}").json()


def rotate(endpoint, command):
    arguments = shlex.split(command.removeprefix("magicid admin"), comments=True)
    result = CliRunner().invoke(admin.app, [*arguments, f"data={endpoint.settings.data}"])
    assert result.exit_code == 0, result.output
    return result.stdout.strip()


def statuses(client, video, *keys):
    """Return the status of a request for the video with each key, and then that of its share link."""
    responses = [client.get(f"/v1/videos/{video['id']}", headers={"Authorization": f"Bearer {key}"}) for key in keys]
    return [response.status_code for response in (*responses, httpx.get(video["content_url"]))]


def test_both_keys_work_for_seven_days_and_then_only_the_new_one(endpoint, client, video, monkeypatch):
    keys = endpoint.keys["team-a"], rotate(endpoint, PLANNED)
    for days, expected in ((0, [200, 200, 200]), (6.9, [200, 200, 200]), (7.1, [401, 200, 403])):
        monkeypatch.setattr(endpoint.tenants, "_clock", lambda days=days: time.time() + days * DAY_S)
        assert statuses(client, video, *keys) == expected


def test_a_rotation_after_a_leak_also_ends_the_keys_that_were_kept(endpoint, client, video):
    keys = endpoint.keys["team-a"], rotate(endpoint, PLANNED), rotate(endpoint, AFTER_A_LEAK)
    assert statuses(client, video, *keys) == [401, 401, 200, 403]
