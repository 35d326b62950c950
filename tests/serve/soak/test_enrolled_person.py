"""Tests cluster failure, further versions, rollback and deletion for one enrolled person, with real jobs and S3."""

from __future__ import annotations

import pytest

from magicid import storage
from magicid.runs import lease
from magicid.runs.directory import Run
from tests.object_store import s3_bucket
from tests.serve.enrolling.conftest import TINY_RECIPE
from tests.serve.enrolling.tenant import PAUSE_S, PERSON, TIMEOUT_S, Tenant
from tests.serve.served import Served

pytestmark = [pytest.mark.soak, pytest.mark.timeout(3600)]


@pytest.fixture
def served(tmp_path):
    (tmp_path / "tiny.toml").write_text(TINY_RECIPE + "sft.preview = true\n")
    with s3_bucket(tmp_path / "s3.log") as bucket:
        server = Served(f"{bucket}/run", tmp_path, recipe=tmp_path / "tiny.toml", min_replicas=0, enrolment=True)
        with server.running():
            yield server


def versions_when_ready(tenant):
    return tenant.wait_for(PERSON, lambda state: state["status"] == "ready")["versions"]


def test_a_person_survives_the_cluster_and_gets_further_versions(served):
    run = Run(served.settings["adapters"])
    tenant = Tenant(served, "studio", "ada")
    identity = tenant.enrol()
    tenant.wait_for(PERSON, lambda state: state["stage"] == "sft")
    served.kill_all()
    served.start()
    preview, first = versions_when_ready(tenant)
    assert (preview["release"], first["release"], first["default"]) == ("preview", "final", True)

    # With the same photos, HPO continues, and the first version is served meanwhile.
    model = tenant.call("POST", f"{PERSON}/train")["model"]
    assert tenant.generate(model)["lora_version"] == first["version"]
    _, _, continued = versions_when_ready(tenant)
    assert continued["default"] == (continued["release"] == "final")
    assert run.hpo_rounds(identity) == [1, 2]

    # With a further photo, the training starts again.
    tenant.upload(tenant.photos[3])
    tenant.call("POST", f"{PERSON}/train")
    *_, restarted = versions = versions_when_ready(tenant)
    assert len(versions) == 4
    assert restarted["default"] == (restarted["release"] == "final")
    assert (run.hpo_rounds(identity), len(run.identity(identity).photos)) == ([1], 4)
    assert len(storage.list_files(run.path("identities", identity), ".png")) == 4

    tenant.call("POST", f"{PERSON}/rollback", json={"version": first["version"]})
    served.wait(lambda: tenant.generate(model)["lora_version"] == first["version"], TIMEOUT_S, PAUSE_S)

    # A deletion during a training leaves no file of the person, apart from the consent record.
    tenant.call("POST", f"{PERSON}/train")
    tenant.wait_for(PERSON, lambda state: state["stage"] == "hpo")
    tenant.call("DELETE", PERSON)
    served.wait(lambda: not lease.alive(lease.newest(run)), TIMEOUT_S, PAUSE_S)
    names = storage.list_relative(run.location)
    assert [name for name in names if identity in name and not name.startswith("consent/")] == []
