"""The endpoint on separate hosts: where its processes run, and a replica whose host is repaired step by step.

`network` simulates the hosts on this machine. The GPU host starts without the shared folders. `FAILURE_WITHOUT` gives
the code that /readyz reports for each missing folder, in the order of the checks.
"""

import shutil

import httpx
import pytest

from magicid.adapters import certificates
from serve.parts import open_tenants
from serve.settings import ServeSettings
from tests.hosts import join_ray, start_ray, wait_for

pytestmark = [pytest.mark.distributed, pytest.mark.process_timing, pytest.mark.xdist_group("ray")]

WAIT_S = 400
SETTINGS = "data=data clips=clips adapters=run certificate=signing/certificate.pem private_key=signing/key.pem"
FAILURE_WITHOUT = {"signing": "node_certificate", "data": "node_database", "clips": "node_clips", "run": "node_run"}


def deployments_on(host):
    commands = host.run("ps axo args").stdout.splitlines()
    return sorted(line.split(":")[-1].split(".")[0].strip() for line in commands if line.startswith("ray::ServeRep"))


@pytest.mark.timeout(1200)
def test_a_replica_takes_no_video_until_its_host_shares_everything(network, tmp_path):
    def share(folder, host):
        (tmp_path / folder).mkdir(exist_ok=True)
        shutil.rmtree(host.data / folder, ignore_errors=True)
        (host.data / folder).symlink_to(tmp_path / folder)

    head, cpu, gpu = (network.add(name) for name in ("head", "node-a", "node-b"))
    certificates.make_files(tmp_path / "signing")
    for folder in FAILURE_WITHOUT:
        share(folder, cpu)
    key = open_tenants(ServeSettings(data=str(tmp_path / "data"))).add("team")
    start_ray(head, [cpu])
    join_ray(head, gpu, "--num-cpus=8 --num-gpus=1 --labels=ray.io/accelerator-type=H100")  # as with a real GPU
    log = head.start(f"serve run serve.app:app recipe=demo replica_cpus=4 {SETTINGS}", "serve")
    url = f"http://127.0.0.1:{network.forward(head, 8000, '127.0.0.1')}"

    with httpx.Client(base_url=url, headers={"Authorization": f"Bearer {key}"}, timeout=60) as client:

        def wait_until_readyz_reports(code):
            assert wait_for(lambda: f'"{code}"' in client.get("/readyz").text, WAIT_S, 1), client.get("/readyz").text

        assert wait_for(lambda: "is ready at" in log.read_text(), WAIT_S), log.read_text()
        assert (deployments_on(cpu), deployments_on(gpu)) == (["Api", "Dispatcher"], [])
        assert wait_for(lambda: client.get("/readyz").status_code == 200, WAIT_S)
        video = client.post("/v1/videos", json={"prompt": "a person nods", "num_inference_steps": 1}).json()
        path = f"/v1/videos/{video['id']}"
        for folder, failure in FAILURE_WITHOUT.items():
            wait_until_readyz_reports(failure)
            assert client.get(path).json()["status"] == "queued"
            share(folder, gpu)

        assert wait_for(lambda: client.get(path).json()["status"] == "completed", WAIT_S, 1)
        assert wait_for(lambda: client.get("/readyz").status_code == 200, WAIT_S)
        assert client.get(f"{path}/content").status_code == client.delete(path).status_code == 200
    assert not list(tmp_path.rglob("*.mp4"))
    assert f"node node-b ({gpu.address}) does not share" in gpu.run("cat /tmp/ray/session_*/logs/worker-*.err").stdout
