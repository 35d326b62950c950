"""Runs Ray's autoscaler (version 2) on a cluster file, with a simulated cloud and a simulated clock."""

from __future__ import annotations

import os
import runpy
import time
from collections import Counter
from dataclasses import dataclass
from unittest import mock

from ray.autoscaler._private.kuberay.autoscaling_config import _derive_autoscaling_config_from_ray_cr
from ray.autoscaler.v2.instance_manager import config as config_module
from ray.autoscaler.v2.instance_manager.instance_manager import InstanceManager
from ray.autoscaler.v2.instance_manager.instance_storage import InstanceStorage
from ray.autoscaler.v2.instance_manager.node_provider import CloudInstance, LaunchNodeError
from ray.autoscaler.v2.instance_manager.reconciler import Reconciler
from ray.autoscaler.v2.instance_manager.storage import InMemoryStorage
from ray.autoscaler.v2.instance_manager.subscribers.cloud_instance_updater import CloudInstanceUpdater
from ray.autoscaler.v2.instance_manager.subscribers.cloud_resource_monitor import CloudResourceMonitor
from ray.autoscaler.v2.scheduler import ResourceDemandScheduler
from ray.core.generated import autoscaler_pb2
from ray.core.generated.instance_manager_pb2 import NodeKind

from tests.cluster.manifests import document, ray_clusters

STEP_S = 30


@dataclass
class Machine:
    instance: CloudInstance
    joins_at: float


class Cloud:
    """Without spot capacity, EC2 rejects a launch, whereas Kubernetes accepts the pod and leaves it pending."""

    def __init__(self, is_ec2, has_spot, start_s):
        self.is_ec2 = is_ec2
        self.has_spot = has_spot
        self.start_s = start_s
        self.machines = {}
        self.errors = []

    def launch(self, shape, request_id):
        for group, count in shape.items():
            is_available = self.has_spot or group != "gpu-spot"
            if self.is_ec2 and not is_available:
                self.errors.append(LaunchNodeError(group, count, request_id, time.time_ns(), "no capacity"))
                continue
            for number in range(count):
                instance = CloudInstance(f"{request_id}-{group}-{number}", group, NodeKind.WORKER, True, request_id)
                joins_at = time.time() + self.start_s if is_available else float("inf")
                self.machines[instance.cloud_instance_id] = Machine(instance, joins_at)

    def terminate(self, ids, request_id):
        for name in ids:
            self.machines.pop(name, None)

    def joined(self):
        return [machine.instance for machine in self.machines.values() if machine.joins_at <= time.time()]


def gpu_nodes(kind, *, gpus, minutes, has_spot, start_minutes=0, edit=lambda manifest: manifest, bundles=()):
    """Request GPUs for some minutes, and return the number of GPU nodes of each group that have joined the cluster.

    `kind` is `aws` or a key of `ray_clusters()`. A node joins `start_minutes` after its launch. `edit` changes the
    file. `bundles` are those of a placement group that needs one node, and waits until a node has enough GPUs.
    """
    config = _load_config(kind, edit)
    cloud = Cloud(kind == "aws", has_spot, start_minutes * 60)
    cloud.machines["head"] = Machine(CloudInstance("head", config.get_head_node_type(), NodeKind.HEAD, True), 0)
    monitor = CloudResourceMonitor()
    manager = InstanceManager(
        instance_storage=InstanceStorage(cluster_id=kind, storage=InMemoryStorage()),
        instance_status_update_subscribers=[CloudInstanceUpdater(cloud_provider=cloud), monitor],
    )

    def reconcile(state):
        instances = {name: machine.instance for name, machine in cloud.machines.items()}
        errors = cloud.errors
        cloud.errors = []
        Reconciler.reconcile(manager, ResourceDemandScheduler(), cloud, monitor, state, instances, config, errors)

    now = time.time()
    with mock.patch.multiple(time, time=lambda: now, time_ns=lambda: int(now * 1e9)):
        reconcile(autoscaler_pb2.ClusterResourceState())  # The autoscaler first finds the head's machine.
        for _ in range(minutes * 60 // STEP_S):
            reconcile(_ray_state(cloud.joined(), config, gpus, bundles))
            now += STEP_S
        return Counter(node.node_type for node in cloud.joined() if node.node_type.startswith("gpu-"))


def _load_config(kind, edit):
    if kind == "aws":
        raw = edit(document("aws.yaml"))
        variables = {}
    else:
        spec = edit(ray_clusters()[kind])
        raw = _derive_autoscaling_config_from_ray_cr({"metadata": {"name": kind, "namespace": "magicid"}, "spec": spec})
        variables = {each["name"]: each["value"] for each in spec["autoscalerOptions"].get("env", [])}
    with mock.patch.dict(os.environ, variables):  # Ray reads them on import, so its module is executed again.
        return runpy.run_path(config_module.__file__)["AutoscalingConfig"](raw, skip_content_hash=True)


def _ray_state(nodes, config, gpus, bundles):
    """Return Ray's view of the cluster, in which every GPU is busy and the other requests are pending."""
    state = autoscaler_pb2.ClusterResourceState()
    for node in nodes:
        resources = config.get_node_resources(node.node_type)
        gpus -= int(resources.get("GPU", 0))
        state.node_states.add(
            node_id=node.cloud_instance_id.encode(),
            instance_id=node.cloud_instance_id,
            status=autoscaler_pb2.RUNNING,
            ray_node_type_name=node.node_type,
            total_resources=resources,
        )
    if gpus > 0:
        state.pending_resource_requests.add(count=gpus).request.resources_bundle.update({"GPU": 1, "CPU": 4})
    if bundles and all(node.total_resources.get("GPU", 0) < len(bundles) for node in state.node_states):
        requests = state.pending_gang_resource_requests.add().bundle_selectors.add().resource_requests
        for bundle in bundles:
            same_node = {"affinity": {"label_name": "_PG_group", "label_value": ""}}  # Ray's form of STRICT_PACK
            requests.add(resources_bundle=bundle, placement_constraints=[same_node])
    return state
