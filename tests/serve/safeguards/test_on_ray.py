"""The Moderation deployment on real Ray Serve, with real classifiers and the death of its process.

The harmless test policy blocks text with a negative sentiment as "gloom", and pictures of cats as "cats".
"""

from __future__ import annotations

import io
from pathlib import Path

import psutil
import pytest

from tests.ray_jobs.job import session_processes
from tests.serve.safeguards.moderation_server import CAT, CHEERFUL, GLOOMY
from tests.serve.safeguards.policies import classifier_policy
from tests.serve.served import Served

pytestmark = [pytest.mark.soak, pytest.mark.process_timing]


def test_all_stages_work_across_processes_and_after_a_crash(tmp_path):
    policy = Path(classifier_policy(tmp_path))
    served = Served(tmp_path / "run", tmp_path, moderation=policy, enrolment=True, lease_s=30)
    with served.running():
        client = served.client
        assert client.post("/v1/videos", json={"prompt": GLOOMY}).json()["error"]["category"] == "gloom"
        client.post("/v1/identities", json={"id": "42", "consent_status": "granted", "consent": "form-1"})
        cat = io.BytesIO()
        CAT.save(cat, "PNG")
        assert client.put("/v1/identities/42/photos/1", content=cat.getvalue()).json()["category"] == "cats"
        served.finished(served.post(None, 1, prompt=CHEERFUL)["id"], 300)
        assert client.get("/readyz").status_code == 200
        (api,) = (pid for pid, command in session_processes(served.process).items() if "magicid:Api" in command)
        assert not [mapped.path for mapped in psutil.Process(api).memory_maps() if "libtorch" in mapped.path]

        # The replacement process reads a policy that blocks every image, so the next clip shows whether it was checked.
        policy.write_text(policy.read_text() + "threshold = 1e-30\n")
        assert served.kill("magicid:Moderation") == 1
        video = served.post(None, 2, prompt=CHEERFUL)
        error = served.wait(lambda: (served.get(video["id"]) or {}).get("error"), 300)
        assert (error["code"], error["stage"]) == ("moderation_blocked", "clip")
