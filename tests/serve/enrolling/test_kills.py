"""People of two tenants are enrolled at once, while the API, the dispatcher and the job's driver are killed."""

from __future__ import annotations

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from magicid import adapters, storage
from magicid.runs import layout, lease, ledger
from magicid.runs.directory import Run
from tests.serve.enrolling.tenant import PAUSE_S, PERSON, TIMEOUT_S, Tenant

pytestmark = pytest.mark.soak


def test_no_enrolment_is_lost(served):
    run = Run(str(served.settings["adapters"]))
    tenants = [Tenant(served, "studio", "ada"), Tenant(served, "agency", "bruno")]
    with ThreadPoolExecutor(2) as pool:
        identities = list(pool.map(Tenant.enrol, tenants))
    assert served.kill("magicid:Api") == 1

    tenants[0].wait_for(PERSON, lambda state: state["stage"] not in (None, "check"))
    first_driver = lease.newest(run)
    os.kill(first_driver["pid"], signal.SIGKILL)
    assert served.kill("magicid:Dispatcher") == 1

    for tenant, identity in zip(tenants, identities):
        ready = tenant.wait_for(PERSON, lambda state: state["status"] == "ready")
        assert (ready["revision"], ready["model"]) == (1, f"face-world:{identity}")
        (version,) = adapters.list_versions(run.location, identity)
        assert adapters.read_manifest(version.location)["owner"] == tenant.name
        assert [model["identity"] for model in tenant.call("GET", "/v1/models")["data"]] == [None, identity]
    assert lease.newest(run)["fence"] > first_driver["fence"]

    served.wait(lambda: not storage.list_files(run.path("queue")), TIMEOUT_S, PAUSE_S)
    for tenant, identity in zip(tenants, identities):
        (usage,) = tenant.call("GET", "/v1/usage")["data"]
        assert 0 < usage["training_gpu_seconds"] == pytest.approx(ledger.read(run)[identity].device_seconds)
        tenant.generate(f"face-world:{identity}")
    assert layout.undeclared(storage.list_relative(run.location)) == []
