"""A company's cluster with the real KubeRay operator, in which the example `on-premises` runs the face world.

Like OpenShift, it runs the pods under a UID that the image does not know. The pods have a proxy that records and
rejects every request. The clips are in MinIO, the enrolled people on a volume, and PostgreSQL needs a password.
"""

from __future__ import annotations

import functools
import os
import secrets
import shlex
import shutil
import socketserver
import threading
from contextlib import contextmanager
from pathlib import Path

import pytest

from magicid import recipe
from magicid.adapters import certificates
from magicid.models import locations
from tests.cluster.chart.control_plane import cluster_with_kubelet
from tests.cluster.chart.endpoint import Client
from tests.cluster.chart.rendering import operator_environment
from tests.cluster.operators import NAMESPACE
from tests.hosts import start_minio, start_postgres
from tests.programs import find_postgres
from tests.ray_jobs.job import write_people
from tests.serve.enrolling.conftest import TINY_RECIPE

NO_OPERATOR = (
    "installations, enrolments, upgrades, evictions and RayJobs were not tested under KubeRay's operator: "
    "set KUBERAY_OPERATOR to the path of its binary"
)
RAY = f"/apis/ray.io/v1/namespaces/{NAMESPACE}"
RAY_SERVICE = f"{RAY}/rayservices/magicid"
RECIPE = "files/short.toml"
DATABASE = "postgresql+psycopg://magicid@postgres.databases/magicid"
LONG_STEPS = 600  # Such a video is still running when its pod is told to stop.
_UID = 1000680000


@contextmanager
def kuberay_site(folder):
    """Yield a `Site` in which nothing is installed yet."""
    operator = os.environ.get("KUBERAY_OPERATOR") or pytest.skip(NO_OPERATOR)
    with cluster_with_kubelet(folder) as kubelet, RecordingProxy() as proxy:
        host = kubelet.plane.host
        shutil.copy(operator, host.data / "kuberay-operator")
        variables = shlex.join(f"{name}={text}" for name, text in operator_environment().items())
        options = "--enable-leader-election=false --metrics-addr=0 --health-probe-bind-address=0"
        host.start(f"{variables} ./kuberay-operator {options} >{kubelet.logs}/operator.log 2>&1", "operator")
        yield Site(kubelet, proxy, folder)


class RecordingProxy(socketserver.TCPServer):
    """A server on the loopback interface that keeps the first line of each request in `requests`."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), None)
        self.requests = []
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, request, client_address):
        self.requests.append(request.recv(4096).partition(b"\r\n")[0])

    def __exit__(self, *error):
        self.shutdown()
        self.server_close()


class Site:
    """The cluster, its stores and the release `magicid`."""

    def __init__(self, kubelet, proxy, folder):
        self.kubelet = kubelet
        self.plane = kubelet.plane
        self.proxy = proxy
        self.store = self.plane.network.add("store")
        self.plane.network.expose(self.store, proxy.server_address[1])
        kubelet.names |= dict.fromkeys(["postgres.databases", "minio.storage.svc", "proxy.example"], self.store.address)
        self._create_secrets(folder / "signing")
        self.signing_root = (folder / "signing" / certificates.ROOT_NAME).read_bytes()
        self.values = _values(write_people(folder, "ada"), f"http://proxy.example:{proxy.server_address[1]}")
        self.is_installed = False

    def _create_secrets(self, signing):
        credentials = start_minio(self.store)
        del credentials["AWS_ENDPOINT_URL"]  # The values name it.
        start_postgres(self.store)
        password = secrets.token_hex(16)
        statements = ["create database magicid", f"alter user magicid password '{password}'", "select pg_reload_conf()"]
        self.store.run("sed -i 's/samenet trust/samenet md5/' pg/pg_hba.conf")
        psql = [str(find_postgres() / "psql"), "--host=/tmp", "--username=magicid", "--dbname=postgres"]
        self.store.run(shlex.join([*psql, *(f"--command={text}" for text in statements)]))
        certificates.make_files(signing)
        for name, texts in {
            "magicid-storage": credentials,
            "magicid-database": {"password": password},
            "magicid-ray-token": {"auth_token": secrets.token_hex(32)},
            "magicid-signing": {file.name: file.read_text() for file in signing.iterdir()},
        }.items():
            self.plane.add_secret(NAMESPACE, name, texts)

    def install(self, *options):
        """Install or upgrade the release."""
        self.plane.install("on-premises", NAMESPACE, *options, **self.values)
        self.plane.bind_claims(NAMESPACE)
        self.is_installed = True

    def copy_model(self, unfinished=""):
        """Put the video model on the volume `models`, but only the first half of its file `unfinished`."""
        source = locations.resolve(recipe.load("face-world").backbone.path)
        folder = self.plane.claim_folder(NAMESPACE, "magicid-models") / "video"
        for file in sorted(filter(Path.is_file, source.rglob("*"))):
            name = str(file.relative_to(source))
            data = file.read_bytes()
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(data[: len(data) // 2] if name == unfinished else data)

    def require_release(self):
        """Install the release with its model, unless an earlier scenario has."""
        if not self.is_installed:
            self.install()
            self.copy_model()

    def hold(self, *components):
        """Keep the new pods of only these components from starting."""
        self.kubelet.is_held = lambda stored: stored["metadata"]["labels"]["app.kubernetes.io/component"] in components

    def pods(self, component="", group=""):
        """Return the names of the stored pods, or of those of a component and a Ray group."""
        labels = {"app.kubernetes.io/component": component, "ray.io/group": group}
        selector = ",".join(f"{name}={text}" for name, text in labels.items() if text)
        stored = self.plane.get(f"/api/v1/namespaces/{NAMESPACE}/pods?labelSelector={selector}")["items"]
        return [each["metadata"]["name"] for each in stored]

    def running(self, component, group):
        """Wait until a group has exactly one pod, and its containers have started. Return its `PodWorker`."""

        def find():
            pods = [self.kubelet.pods.get(name) for name in self.pods(component, group)]
            return len(pods) == 1 and pods[0] and pods[0].phase == "Running" and pods[0].containers and pods[0]

        return self.kubelet.wait(find)

    def wait_until_ready(self):
        """Wait until KubeRay reports the endpoint as ready and not upgrading, and return its Ray cluster's name."""

        def active_cluster():
            status = self.plane.get(RAY_SERVICE).get("status", {})
            conditions = {each["type"] for each in status.get("conditions", []) if each["status"] == "True"}
            return conditions == {"Ready"} and status["activeServiceStatus"]["rayClusterName"]

        return self.kubelet.wait(active_cluster, 900)

    @functools.cached_property
    def client(self):
        """The client of a new tenant, who is added as the runbook says."""
        self.require_release()
        self.wait_until_ready()
        command = ["magicid", "admin", "add", "team", "--admin", f"database={DATABASE}"]
        result = self.running("serve", "headgroup").containers["ray-head"].execute(command, 300)
        assert result.returncode == 0, result.stderr
        return Client(self.kubelet, "magicid-serve-svc", result.stdout.strip())

    @functools.cached_property
    def base_model(self):
        return self.client.call("GET", "/v1/models").json()["data"][0]["id"]

    @functools.cached_property
    def person(self):
        """An enrolled person, once their adapter is ready."""
        return self.client.wait_for_status(self.client.request_training("42"), "ready")


def _values(people, proxy_url):
    return {
        "files": {"short.toml": f'{TINY_RECIPE}backbone.path = "models/video"\n', "people.jsonl": people.read_text()},
        "settings": {
            "recipe": RECIPE,
            "adapters": "/opt/magicid/runs/people",
            "enrolment": True,
            "api_replicas": 1,
            "replica_cpus": 1,  # Such a replica would also fit on the door.
            "max_replicas": 1,
            "max_steps": LONG_STEPS,
        },
        "env": {
            "AWS_ENDPOINT_URL": "http://minio.storage.svc:9000",
            **dict.fromkeys(["HTTP_PROXY", "HTTPS_PROXY", "http_proxy", "https_proxy"], proxy_url),
            "NO_PROXY": "localhost,127.0.0.1,.svc,.cluster.local",
        },
        "workers": [{"name": "cpu", "size": {"cpu": 3, "memory": "8Gi"}, "training": 1, "serving": 1}],
        "workerIdleSeconds": 60,
        "runs": {"size": "1Gi"},
        "podTemplate": {"spec": {"securityContext": {"runAsUser": _UID, "fsGroup": _UID}}},
    }
