"""A real Kubernetes API server, scheduler and controller manager on a separate host."""

from __future__ import annotations

import json
import os
import secrets
import ssl
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx
import pytest
import yaml

from tests.cluster.chart.kubelet import Kubelet
from tests.cluster.chart.rendering import CHART, EXAMPLES, helm, install_options, parse
from tests.cluster.operators import NAMESPACE
from tests.hosts import Network, wait_for
from tests.programs import find_conda_program

TIMEOUT_S = 300
_PROGRAMS = ("etcd", "kube-apiserver", "kube-scheduler", "kube-controller-manager", "kubectl")
_NO_PROGRAMS = (
    "Kubernetes is missing: run "
    "`micromamba create -y -p build/kubernetes -c conda-forge etcd kubernetes-server kubernetes-client`"
)
_NO_CRDS = "set KUBERAY_CRDS to the folder ray-operator/config/crd/bases of KubeRay 1.7"
_CONTROLLERS = ("serviceaccount", "persistentvolume-binder", "pvc-protection", "disruption")
_DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"


@contextmanager
def control_plane(folder, *further_controllers):
    """Yield a `ControlPlane` with KubeRay's own CRDs, and with stand-ins for those of the Gateway API."""
    programs = [find_conda_program(name, "kubernetes") or pytest.skip(_NO_PROGRAMS) for name in _PROGRAMS]
    crds = Path(os.environ.get("KUBERAY_CRDS") or pytest.skip(_NO_CRDS))
    program_folders = {Path(program).resolve().parent for program in programs}
    with Network(folder, *program_folders, own_name_is_loopback=False) as network:
        host = network.add("control-plane")
        host.environment["PATH"] = ":".join([*map(str, program_folders), host.environment["PATH"]])
        host.environment |= {"GOMAXPROCS": "1", "GOGC": "400", "KUBECONFIG": str(folder / "host-config")}
        plane = ControlPlane(network, host, folder, [*_CONTROLLERS, *further_controllers])
        for plural in ("rayclusters", "rayservices", "rayjobs"):
            plane.define(parse((crds / f"ray.io_{plural}.yaml").read_text())[0])
        plane.define(_gateway_definition("GatewayClass", "gatewayclasses", "Cluster"))
        plane.define(_gateway_definition("Gateway", "gateways", "Namespaced"))
        plane.define(_gateway_definition("HTTPRoute", "httproutes", "Namespaced"))
        yield plane


@contextmanager
def cluster_with_kubelet(folder):
    """Yield a running `Kubelet`, whose control plane has one large node, `NAMESPACE` and the workloads' controllers."""
    with control_plane(folder, "endpointslice", "job", "deployment", "replicaset", "garbagecollector") as plane:
        plane.host.require_python_for_other_users()  # The pods do not run as root.
        size = {"cpu": "64", "memory": "512Gi", "pods": "110"}
        plane.post("/api/v1/nodes", {"metadata": {"name": "node"}, "status": {"capacity": size, "allocatable": size}})
        plane.add_namespace(NAMESPACE)
        with Kubelet(plane, folder / "logs") as kubelet:
            yield kubelet


def _gateway_definition(kind, plural, scope):
    group = "gateway.networking.k8s.io"
    any_fields = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [{"name": "v1", "served": True, "storage": True, "schema": any_fields}]
    return {
        "metadata": {"name": f"{plural}.{group}", "annotations": {"api-approved.kubernetes.io": "unapproved"}},
        "spec": {"group": group, "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": versions},
    }


class ControlPlane:
    """Starts the servers on `host`. `api` is an administrator's HTTP client."""

    def __init__(self, network, host, folder, controllers):
        self.network = network
        self.host = host
        self._folder = folder
        self._config = folder / "config"
        token = secrets.token_hex(16)
        self.certificate = certificate = folder / "certificate"
        url = f"https://127.0.0.1:{network.forward(host, 6443, '127.0.0.1')}"
        host.run(
            "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test"
            f" -addext subjectAltName=IP:127.0.0.1,IP:{host.address}"
            f" -keyout key -out {certificate} && echo {token},admin,1,system:masters >tokens"
        )
        _write_config(self._config, url, certificate, token)
        _write_config(Path(host.environment["KUBECONFIG"]), "https://127.0.0.1:6443", certificate, token)
        verify = ssl.create_default_context(cafile=certificate)
        headers = {"Authorization": f"Bearer {token}"}
        self.api = network.enter_context(httpx.Client(base_url=url, headers=headers, verify=verify, timeout=TIMEOUT_S))
        host.start("etcd", "etcd")
        self.start_api_server()
        options = "--kubeconfig=$KUBECONFIG --leader-elect=false --secure-port=0"
        host.start(f"kube-scheduler {options}", "scheduler")
        host.start(f"kube-controller-manager {options} --controllers={','.join(controllers)}", "controllers")

    def start_api_server(self):
        """Start the API server, which only the network's other hosts can reach, and wait until it is ready."""
        self.host.start(
            "exec kube-apiserver --etcd-servers=http://127.0.0.1:2379"
            f" --advertise-address={self.host.address} --tls-cert-file={self.certificate} --tls-private-key-file=key"
            " --token-auth-file=tokens --authorization-mode=RBAC --service-cluster-ip-range=10.96.0.0/24"
            " --service-account-key-file=key --service-account-signing-key-file=key --service-account-issuer=test"
            " --disable-admission-plugins=TaintNodesByCondition",  # No kubelet would report a node as ready.
            "api-server",
        )
        self.wait("/readyz")

    def kill_api_server(self):
        self.host.kill(spared=[pid for pid, line in self.host.processes().items() if "kube-apiserver" not in line])

    def wait(self, path, condition=None):
        """Wait until a path exists, and its object satisfies the condition."""

        def is_reached():
            with suppress(httpx.TransportError):
                response = self.api.get(path)
                return response.is_success and (condition is None or condition(response.json()))

        assert wait_for(is_reached, TIMEOUT_S, 0.2), path + self.host.run("tail -n 5 /tmp/*.log").stdout

    def get(self, path):
        return self.api.get(path).raise_for_status().json()

    def post(self, path, body):
        response = self.api.post(path, json=body)
        assert response.is_success, response.text
        return response.json()

    def replace(self, path, field, value):
        """Send a JSON patch for one field."""
        self.patch(path, [{"op": "replace", "path": field, "value": value}], "json")

    def patch(self, path, body, kind="merge"):
        self.api.patch(path, json=body, headers={"Content-Type": f"application/{kind}-patch+json"}).raise_for_status()

    def helm(self, *arguments, stdin=""):
        return helm(*arguments, f"--kubeconfig={self._config}", stdin=stdin)

    def install(self, example, namespace, *options, release="magicid", **values):
        """Install or upgrade an example with further values, and with the options of the runbook's command."""
        arguments = [release, CHART, "-n", namespace, "-f", EXAMPLES[example], "-f", "-", *install_options(), *options]
        return self.helm("upgrade", "--install", *arguments, stdin=json.dumps(values))

    def define(self, definition):
        self.post(_DEFINITIONS, definition)
        self.wait(f"/apis/{definition['spec']['group']}/v1/{definition['spec']['names']['plural']}")

    def add_namespace(self, name):
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.post("/api/v1/namespaces", {"metadata": {"name": name, "labels": labels}})
        self.wait(f"/api/v1/namespaces/{name}/serviceaccounts/default")

    def add_secret(self, namespace, name, texts):
        self.post(f"/api/v1/namespaces/{namespace}/secrets", {"metadata": {"name": name}, "stringData": texts})

    def evict(self, namespace, pod):
        """Evict a pod, as `kubectl drain` does."""
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        self.post(f"/api/v1/namespaces/{namespace}/pods/{pod}/eviction", eviction)

    def endpoints(self):
        """Return the Service's name, its namespace and the address of each ready pod of each Service."""
        return [
            (each["metadata"]["labels"]["kubernetes.io/service-name"], each["metadata"]["namespace"], address)
            for each in self.get("/apis/discovery.k8s.io/v1/endpointslices")["items"]
            for endpoint in each.get("endpoints") or []
            if "targetRef" in endpoint and endpoint["conditions"]["ready"]
            for address in endpoint["addresses"]
        ]

    def claim_folder(self, namespace, name):
        """Return the folder with a bound claim's files. A new claim of the same name has another folder."""
        claim = self.get(f"/api/v1/namespaces/{namespace}/persistentvolumeclaims/{name}")
        (folder := self._folder / claim["spec"]["volumeName"]).mkdir(exist_ok=True)
        return folder

    def bind_claims(self, namespace):
        """Stand in for a storage provisioner."""
        path = f"/api/v1/namespaces/{namespace}/persistentvolumeclaims"
        for claim in self.get(path)["items"]:
            if "volumeName" in claim["spec"]:
                continue
            spec = {
                "capacity": claim["spec"]["resources"]["requests"],
                "accessModes": claim["spec"]["accessModes"],
                "storageClassName": claim["spec"].get("storageClassName", ""),
                "claimRef": {key: claim["metadata"][key] for key in ("namespace", "name", "uid")},
                "csi": {"driver": "none", "volumeHandle": claim["metadata"]["uid"]},
            }
            self.post("/api/v1/persistentvolumes", {"metadata": {"generateName": "volume-"}, "spec": spec})
        self.wait(path, lambda claims: all(claim["status"]["phase"] == "Bound" for claim in claims["items"]))

    def schedule(self, namespace, pod):
        """Create a pod, and return its path once it has a node. Fail with the scheduler's reason if it gets none."""
        path = f"/api/v1/namespaces/{namespace}/pods"
        created = self.post(path, {"metadata": {"generateName": "pod-", "labels": pod.labels}, "spec": pod.spec})
        path += f"/{created['metadata']['name']}"
        # The scheduler may reject a pod at first, because it has not yet seen a new node or volume.
        assert wait_for(lambda: "nodeName" in self.get(path)["spec"], 60, 0.2), (pod.labels, self.get(path)["status"])
        return path


def _write_config(file, server, certificate, token):
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "test",
        "users": [{"name": "test", "user": {"token": token}}],
        "clusters": [{"name": "test", "cluster": {"server": server, "certificate-authority": str(certificate)}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
    }
    file.touch(0o600)
    file.write_text(yaml.safe_dump(config))
