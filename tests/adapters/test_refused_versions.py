"""Tests that every use of an adapter fails if its version was rejected or lacks a required approval.

`USES` lists the ways to use an adapter, through HTTP, batch jobs and commands. Each is tried with every kind of name
that can select the version. A preview is a version that was published before its training finished.
"""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

import pytest
from starlette.testclient import TestClient

from magicid import adapters, api, recipe, storage
from magicid.adapters import export, refusals, sharing
from magicid.errors import AdapterError
from magicid.operations import video
from magicid.runs.directory import Run
from magicid.videos._generation import checker
from magicid.videos._generation.request import PinnedAdapter, PinnedVideo
from serve.replica.job_adapters import JobAdapters
from serve.schema import ScaledTarget, Target
from tests.reviews import decide, require_approval
from tests.serve.endpoint import BASE, BASE_SHA256, Endpoint, publish

PROMPT = "a person nods"


class Accepted(Exception):
    """`magicid generate` has passed its checks of the adapter."""


def request_video(site, body):
    response = site.client.post("/v1/videos", json={"prompt": PROMPT} | body)
    if response.status_code == 403:
        assert response.json()["error"]["code"] == "not_approved"
        raise AdapterError(response.json()["error"]["message"], "")
    job = site.endpoint.jobs.get(response.json()["id"], None)
    return job.adapters[0].target.version


def run_queued_video(site, name):
    version = adapters.look_up_version(site.run, name).version
    job = SimpleNamespace(adapters=[ScaledTarget(Target(BASE, "ada", version), 1.0)])
    JobAdapters(site.run, None, None, 0).check_permission(job)
    return version


def check_batch_row(site, name):
    with mock.patch.object(checker, "base_sha256", return_value=BASE_SHA256):
        rows = checker.RequestChecker(site.run, recipe.load(BASE))
    return rows.check([name], PROMPT, {}).adapters[0].version


def run_batch_row(site, name):
    version = adapters.look_up_version(site.run, name).version
    PinnedVideo(None, (PinnedAdapter("ada", version),)).check_permission(site.run)
    return version


def generate(site, name):
    stopping = mock.patch.object(video.storage, "check_writable", side_effect=Accepted)
    with stopping, mock.patch.object(refusals, "check", wraps=refusals.check) as check, pytest.raises(Accepted):
        api.generate(site.run, name, PROMPT, site.out + ".mp4")
    return check.call_args.args[0].rpartition("/")[2]


USES = {  # Each returns the version that it used.
    "model": lambda site, name: request_video(site, {"model": f"{BASE}:{name}"}),
    "lora": lambda site, name: request_video(site, {"lora": [{"name": name}]}),
    "prompt tag": lambda site, name: request_video(site, {"prompt": f"{PROMPT} <lora:{name}:1>"}),
    "people": lambda site, name: request_video(site, {"people": [name, "bruno"]}),
    "queued video": run_queued_video,
    "batch check": check_batch_row,
    "running batch": run_batch_row,
    "generate": generate,
    "export": lambda site, name: export.export(site.run, name, site.out, "peft").adapter.version,
    "push": lambda site, name: sharing.push(site.run, name, site.out).version,
}


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """Return the HTTP API with an admin's client. Its run has adapters of ada and bruno, and bruno's is approved."""
    folder = tmp_path_factory.mktemp("refused-versions")
    endpoint = Endpoint(folder)
    endpoint.tenants.change("root", max_open=1000)
    client = TestClient(endpoint.app, headers={"Authorization": f"Bearer {endpoint.keys['root']}"})
    storage.write_bytes(Run(endpoint.run).path("recipe.toml"), recipe.load(BASE).to_toml().encode())
    decide(endpoint.run, endpoint.bruno, "approved")
    return SimpleNamespace(endpoint=endpoint, client=client, run=endpoint.run, out=str(folder / "out"))


def refuse(site, how):
    """Give ada a single version, under every kind of name, that is refused in this way."""
    storage.remove(Run(site.run).path("adapters/ada"))
    storage.remove(Run(site.run).path("approval.json"))
    version = publish(site.run, "ada", "team-a", release=adapters.PREVIEW if how == "preview" else adapters.FINAL)
    for alias in ("prod", "staging"):
        adapters.set_alias(site.run, "ada", alias, version.version)
    if how == "rejected":
        decide(site.run, version, "rejected")
    else:
        require_approval(site.run)
    return version


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize(
    ("how", "message"), [("rejected", "was rejected"), ("pending", "not been approved"), ("preview", "only a preview")]
)
def test_a_refused_version_is_never_used(site, use, how, message):
    version = refuse(site, how)
    for name in ("ada", "ada@prod", "ada@staging", "ada@latest", f"ada@{version.version}"):
        with pytest.raises(AdapterError, match=message):
            USES[use](site, name)
    if how != "preview":
        decide(site.run, version, "approved")
        assert USES[use](site, "ada") == version.version


@pytest.mark.parametrize("how", ["rejected", "pending"])
def test_a_refused_canary_gets_no_request(site, how):
    canary = refuse(site, how)
    approved = publish(site.run, "ada", "team-a", 2)
    decide(site.run, approved, "approved")
    for alias in ("prod", "staging"):
        adapters.set_alias(site.run, "ada", alias, approved.version, canary_version=canary.version, canary_share=1.0)
    assert {USES["model"](site, name) for name in ("ada", "ada@staging")} == {approved.version}
    decide(site.run, canary, "approved")
    assert USES["model"](site, "ada") == canary.version
