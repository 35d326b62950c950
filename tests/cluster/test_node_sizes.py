"""Compares the nodes with EC2's catalogue, which moto ships, and with the estimates of `magicid plan`."""

from __future__ import annotations

import gzip
import json
import re
from importlib.metadata import distribution

import pytest
from ray._private.ray_constants import DEFAULT_OBJECT_STORE_MAX_MEMORY_BYTES, DEFAULT_OBJECT_STORE_MEMORY_PROPORTION
from ray.autoscaler.v2.instance_manager.config import AutoscalingConfig

from benchmarks.simulated_times import READ_GIB_PER_S
from magicid import recipe
from magicid.operations.planning._fitting import fit_job_and_endpoint
from magicid.operations.planning.sizes import published_sizes
from tests.cluster.manifests import amount, container, document, documents, ray_clusters

MIB, GIB = 2**20, 2**30
SCRATCH_BYTES_PER_GPU = 100 * GIB  # for spilled objects and logs
GROUPS = {"gpu-spot": 1, "gpu-on-demand": 1, "gpu-eight": 8}
TYPES = document("aws.yaml")["available_node_types"]
# test_manifests.py checks that the job and the endpoint have the same pods.
PODS = {group["groupName"]: group["template"] for group in ray_clusters()["cluster"]["workerGroupSpecs"]}


@pytest.fixture(scope="module")
def instances():
    """Return each group's record from DescribeInstanceTypes."""
    with gzip.open(distribution("moto").locate_file("moto/ec2/resources/instance_types.json.gz")) as file:
        catalogue = json.load(file)
    return {group: catalogue[TYPES[group]["node_config"]["InstanceType"]] for group in GROUPS}


def requested(group, resource):
    return amount(container(PODS[group])["resources"]["requests"][resource])


def disk(group):
    (mapping,) = TYPES[group]["node_config"]["BlockDeviceMappings"]
    return mapping["Ebs"]


@pytest.mark.parametrize(("group", "count"), GROUPS.items())
def test_nodes_and_pods_match_their_instance_type(instances, group, count):
    instance = instances[group]
    (gpu,) = instance["GpuInfo"]["Gpus"]
    cpus = instance["VCpuInfo"]["DefaultVCpus"]
    assert (gpu["Name"], gpu["Count"], gpu["MemoryInfo"]["SizeInMiB"]) == ("H100", count, 80 * 1024)
    assert TYPES[group]["resources"] == {"CPU": cpus, "GPU": count}
    assert requested(group, "nvidia.com/gpu") == count
    assert requested(group, "cpu") < cpus  # Kubernetes reserves a part of the CPUs and of the memory.
    assert requested(group, "memory") < 0.9 * instance["MemoryInfo"]["SizeInMiB"] * MIB
    assert count * SCRATCH_BYTES_PER_GPU < instance["InstanceStorageInfo"]["TotalSizeInGB"] * 1e9
    selected = PODS[group]["spec"]["nodeSelector"].get("node.kubernetes.io/instance-type")
    assert selected == (instance["InstanceType"] if count > 1 else None)


@pytest.mark.parametrize("name", ["hunyuan-480p", "wan-480p", "wan22-480p", "wan22-5b"])
def test_gpu_nodes_have_the_memory_that_magicid_plan_estimates(name):
    chosen = recipe.load(name)
    for fit in fit_job_and_endpoint(chosen, published_sizes(chosen), gpu_gib=79):  # usable on an 80 GB H100
        assert fit.fits
        per_gpu = sum(need.host for need in fit.needs.values()) * GIB  # at worst, one process of every kind
        for group, gpus in GROUPS.items():
            assert gpus * per_gpu <= (1 - DEFAULT_OBJECT_STORE_MEMORY_PROPORTION) * requested(group, "memory")


def test_the_large_node_has_shared_memory_for_nccl_beside_the_object_store():
    needed = DEFAULT_OBJECT_STORE_MAX_MEMORY_BYTES + 8 * GIB  # NCCL's manual gives a whole container 1 GiB
    docker = AutoscalingConfig(document("aws.yaml"), skip_content_hash=True).get_docker_config("gpu-eight")
    (gib,) = re.findall(r"--shm-size=(\d+)g", " ".join(docker["run_options"] + docker["worker_run_options"]))
    assert int(gib) * GIB >= needed
    # KubeRay mounts /dev/shm with the size of the memory limit, unless the pod has its own.
    assert "/dev/shm" not in {mount["mountPath"] for mount in container(PODS["gpu-eight"])["volumeMounts"]}
    assert requested("gpu-eight", "memory") >= needed


@pytest.mark.parametrize(("name", "experts"), [("wan-480p", 1), ("wan22-480p", 2)])
def test_the_disks_hold_the_float32_model_with_its_16_bit_copy(name, experts):
    sizes = published_sizes(recipe.load(name))
    parts = sizes.parameters
    models = (4 + 2) * (experts * parts.transformer + parts.text) + 4 * parts.vae + 2 * sizes.semantics_parameters
    (claim,) = (d for d in documents("kuberay/namespace.yaml") if d["kind"] == "PersistentVolumeClaim")
    assert amount(claim["spec"]["resources"]["requests"]["storage"]) > models
    system = 80 * GIB  # an estimate for the AMI and the image
    for group in GROUPS:
        assert disk(group)["VolumeSize"] * GIB > system + models + GROUPS[group] * SCRATCH_BYTES_PER_GPU


@pytest.mark.parametrize(("group", "gpus"), GROUPS.items())
def test_the_disks_are_as_fast_as_the_simulation_assumes(instances, group, gpus):
    volume = disk(group)
    # By the EBS User Guide, both volume types deliver at most 256 KiB per operation.
    limit_mib_s = {"gp3": volume.get("Throughput", 125), "io2": 4000}[volume["VolumeType"]]
    link = instances[group]["EbsInfo"]["EbsOptimizedInfo"]["BaselineThroughputInMBps"] * 1e6
    assert min(limit_mib_s * MIB, volume.get("Iops", 3000) * MIB / 4, link) >= gpus * READ_GIB_PER_S * GIB
