"""Clients that are generated from /openapi.json enrol a person, train them, and generate and download a video.

The slow tests install the generators that client_generators/ locks, and run the examples of docs/clients.md.

`bench` is the API without Ray or models, and accepts text files as photos. The clients have the key of team-a, which
already owns the trained person ada.
"""

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest
from fastapi import Request, Response

from magicid import storage
from tests.serve.endpoint import Server
from tests.serve.enrolment_bench import Bench

GENERATORS = Path(__file__).parents[1] / "client_generators"
EXAMPLES = Path(__file__).parents[3] / "examples"
OTHER_PYTHON_CALLS = """
import importlib, os, pkgutil
import magicid_client
from magicid_client.api.usage import download_usage
from magicid_client.api.videos import create_video, extend_video
from magicid_client.models import ExtendVideo, InputReference, VideoReference
from magicid_client.models import CreateVideo, CreateVideoForm, CreateVideoMetadata, CreateVideoQuality, Lora

for module in pkgutil.walk_packages(magicid_client.__path__, "magicid_client."):
    importlib.import_module(module.name)
client = magicid_client.AuthenticatedClient(os.environ["MAGICID_URL"], os.environ["MAGICID_API_KEY"])
metadata = CreateVideoMetadata.from_dict({"order": "17"})
for body in (
    CreateVideo("a person nods", lora=[Lora("ada", 0.5)], metadata=metadata, quality=CreateVideoQuality.STANDARD),
    CreateVideoForm("a person nods", lora='[{"name": "ada", "scale": 0.5}]', metadata='{"order": "17"}'),
):
    video = create_video.sync(client=client, body=body)
    assert (video.lora_scale, video.metadata["order"]) == (0.5, "17"), video
assert create_video.sync(client=client, body=CreateVideo("a", model="face-world:zoe")).error.code == "model_not_found"
for route, body in (
    (create_video, CreateVideo("a", input_reference=InputReference("0.jpg"))),
    (extend_video, ExtendVideo("a", VideoReference(video.id))),
):
    assert "cannot start from a photo" in route.sync(client=client, body=body).error.message
assert download_usage.sync(client=client).startswith("tenant,videos,gpu_seconds")
"""
TYPE_ERRORS = """
import type { components } from "./magicid.js"
type Schemas = components["schemas"]
export const shortest: Schemas["CreateVideo"] = { prompt: "a", lora: { name: "ada" }, metadata: { order: "17" } }
export const animated: Schemas["CreateVideo"] = { prompt: "a", input_reference: { file_id: "0.jpg" } }
export const continued: Schemas["ExtendVideo"] = { prompt: "a", video: { id: "video_1" } }
// @ts-expect-error
export const withoutPrompt: Schemas["CreateVideo"] = {}
// @ts-expect-error
export const videoStatus: Schemas["Video"]["status"] = "complete"
// @ts-expect-error
export const identityStatus: Schemas["Identity"]["status"] = "redy"
"""


@pytest.fixture
def bench(tmp_path):
    return Bench(tmp_path)


@pytest.fixture
def app_folder(bench, tmp_path):
    """An app developer's folder, with the endpoint's schema and three photos."""
    folder = tmp_path / "app"
    shutil.copytree(GENERATORS, folder, ignore=shutil.ignore_patterns("node_modules"))
    (folder / "openapi.json").write_bytes(bench.a.get("/openapi.json").content)
    for number in range(3):
        (folder / f"{number}.jpg").write_text(f"photo {number}")
    return folder


@pytest.fixture
def environment(bench):
    """The variables for an endpoint that answers the first request of each method with 503."""
    methods = {"GET", "POST", "PUT"}

    async def app(scope, receive, send):
        if scope.get("method") in methods:
            methods.remove(scope["method"])
            await Request(scope, receive).body()
            await Response(status_code=503, headers={"Retry-After": "0"})(scope, receive, send)
        else:
            await bench.endpoint.app(scope, receive, send)

    with Server(app) as server:
        yield {**os.environ, "MAGICID_URL": server.address, "MAGICID_API_KEY": bench.endpoint.keys["team-a"]}


def run(folder, *command, env=None):
    subprocess.run(command, cwd=folder, env=env, check=True, timeout=600)


def check_whole_flow(bench, folder, environment, *program):
    """Run an example, play the training job and the replica for it, and check the clip that it wrote."""
    command = [*program, "chidi", "form-17", "0.jpg", "1.jpg", "2.jpg"]
    deadline = time.monotonic() + 300
    with bench.endpoint.replica(), subprocess.Popen(command, cwd=folder, env=environment) as example:
        try:
            while example.poll() is None and time.monotonic() < deadline:
                if (identity := bench.a.get("/v1/identities/chidi").json()).get("status") == "queued":
                    bench.reconcile()
                    bench.finish(identity["identity"])
                time.sleep(0.5)
        finally:
            example.kill()
    assert example.returncode == 0
    (job,), _ = bench.endpoint.jobs.list("team-a")
    assert job.target.identity_id == bench.get("chidi")["identity"]
    assert (folder / "clip.mp4").read_bytes() == storage.read_bytes(bench.endpoint.file(job))


@pytest.mark.slow
@pytest.mark.process_timing
def test_the_python_client_completes_the_whole_flow(bench, app_folder, environment):
    uv = [sys.executable, "-m", "uv", "--quiet"]
    run(app_folder, *uv, "venv", "--python", sys.executable, "tools")
    run(app_folder, *uv, "pip", "install", "--python", "tools", "--require-hashes", "-r", "requirements.lock")
    environment["PATH"] = f"{app_folder}/tools/bin{os.pathsep}{environment['PATH']}"
    # The generator warns about each route that it omits.
    options = ["--path", "openapi.json", "--meta", "none", "--fail-on-warning"]
    run(app_folder, "openapi-python-client", "generate", *options, env=environment)
    shutil.copy(EXAMPLES / "generated_client.py", app_folder)
    check_whole_flow(bench, app_folder, environment, "python", "generated_client.py")
    run(app_folder, "python", "-c", OTHER_PYTHON_CALLS, env=environment)


@pytest.mark.slow
@pytest.mark.process_timing
@pytest.mark.skipif(shutil.which("npm") is None, reason="Node.js and npm are not installed")
def test_the_typescript_client_compiles_and_completes_the_whole_flow(bench, app_folder, environment):
    run(app_folder, "npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund")
    options = ["--output", "magicid.d.ts", "--default-non-nullable", "false"]
    run(app_folder, "node_modules/.bin/openapi-typescript", "openapi.json", *options)
    shutil.copy(EXAMPLES / "generated_client.ts", app_folder)
    (app_folder / "type_errors.ts").write_text(TYPE_ERRORS)
    options = ["--strict", "--module", "nodenext", "--target", "es2022"]
    run(app_folder, "node_modules/.bin/tsc", *options, "generated_client.ts", "type_errors.ts")
    check_whole_flow(bench, app_folder, environment, "node", "generated_client.js")


def test_the_schema_suits_both_generators(endpoint):
    document = endpoint.app.openapi()
    operations = [operation for path in document["paths"].values() for operation in path.values()]
    ids = [operation["operationId"] for operation in operations]
    assert len(set(ids)) == len(ids)
    assert max(map(len, ids)) <= 30
    for operation in operations:
        request = operation.get("requestBody", {}).get("content", {})
        assert len({str(body) for body in request.values()}) == len(request), operation["operationId"]
        for content in (request, operation["responses"].get("200", {}).get("content", {})):
            if any(body["schema"].get("format") == "binary" for body in content.values()):
                assert "application/octet-stream" in content, operation["operationId"]
    schemas = document["components"]["schemas"]
    for name in ("CreateVideo", "CreateVideoForm", "Lora", "CreateIdentity", "CancelVideos"):
        assert not [field for field in schemas[name]["properties"].values() if field.get("default", 0) is None], name
    for name in ("Video", "Identity"):
        assert "enum" in schemas[name]["properties"]["status"]
