"""Runs `magicid check` inside a Ray cluster, where it also applies the workers' check to every live node."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from concurrent import futures
from contextlib import suppress
from dataclasses import replace
from typing import Any

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from magicid.errors import MagicIDError, StorageError, cause
from magicid.operations import check as local
from magicid.operations._node_check import Requirements, SharedFolder, node_name
from magicid.operations.planning._requirements import compare_cpus, requests_gpus
from magicid.operations.planning.findings import Finding
from magicid.recipe import Recipe
from magicid.rewards import registry
from ray_jobs.runtime import job_models
from ray_jobs.runtime.cluster import run_location
from ray_jobs.runtime.node_check import RELEASE_ONLY, NodeCheck, checking_nodes
from ray_jobs.runtime.ray_start import RayStartError, cluster_address, start_ray
from ray_jobs.runtime.releases import original_error
from ray_jobs.runtime.tasks import start_task

WAIT_S = 600.0  # A node's first check may have to read its models.


def check(
    recipe: Recipe,
    out: str | None = None,
    *,
    cpus: float | None = None,
    gpu_gib: float | None = None,
    explicit: Collection[str] = (),
    gpus: float | None = None,
) -> list[Finding]:
    """Return the findings of `magicid.operations.check.check`, and one for each node of the cluster at RAY_ADDRESS."""

    def local_findings(cluster_cpus: float | None) -> list[Finding]:
        return local.check(recipe, out, cpus=cluster_cpus, gpu_gib=gpu_gib, explicit=explicit, gpus=gpus)

    if not cluster_address():
        return local_findings(cpus)
    try:
        start_ray()
    except RayStartError as error:
        return [*local_findings(cpus), Finding("warning", "nodes", error.problem, error.action)]
    live_cpus = ray.cluster_resources().get("CPU", 0.0)
    if gpus is None:
        gpus = ray.cluster_resources().get("GPU", 0.0)
    findings = local_findings(live_cpus if cpus is None else cpus)
    if cpus is None:
        subjects = {finding.subject for finding in compare_cpus(recipe.without_extra_rewards(), live_cpus)}
        findings = [_allow_autoscaling(finding) if finding.subject in subjects else finding for finding in findings]
    try:
        out = out and run_location(out)
    except StorageError as error:
        findings.append(Finding("error", "storage", error.problem, error.action))
        out = None
    return [*findings, *_check_nodes(recipe, out)]


def _allow_autoscaling(finding: Finding) -> Finding:
    if finding.level != "error":
        return finding
    return replace(finding, level="warning", action=f"{finding.action}; if an autoscaler adds nodes, give --cpus")


def _check_nodes(recipe: Recipe, out: str | None) -> Iterator[Finding]:
    requirements = Requirements(recipe)
    with suppress(MagicIDError):  # The local findings report what this node itself lacks.
        requirements = replace(requirements, models=job_models.of_run(recipe))
    with suppress(StorageError):
        requirements = replace(requirements, folders=(SharedFolder.mark("--out", out),) if out else ())
    parts = {f"magicid {requirements.release}": True, "models": requirements.models, "--out": requirements.folders}
    compared = ", ".join(name for name, is_compared in parts.items() if is_compared)
    nodes = sorted((node for node in ray.nodes() if node["Alive"]), key=_name)
    with checking_nodes(requirements) as node_check:
        checks = [_start_on(node, node_check) for node in nodes]
        futures.wait(checks, WAIT_S)
        for node, result in zip(nodes, checks):
            yield _finding(f"node {_name(node)}", result, compared)


def _name(node: Mapping[str, Any]) -> str:
    return node_name(node["NodeManagerAddress"], node["NodeManagerHostname"])


def _start_on(node: Mapping[str, Any], node_check: NodeCheck) -> futures.Future[None]:
    """Start a node's check. It requests no resources and accepts no other node, so an autoscaler adds none."""
    needs = node_check.requirements
    if needs and needs.models and requests_gpus(recipe := needs.recipe) and not node["Resources"].get("GPU"):
        on_cpu = [reward.location(recipe)[0] for reward in registry.needed(recipe) if not reward.pool(recipe).gpus]
        node_check = node_check.for_models([*job_models.PHOTO_MODELS, *on_cpu])
    only_there = NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)
    options = {"num_cpus": 0, "scheduling_strategy": only_there}
    result: futures.Future[None] = start_task(options, RELEASE_ONLY, node_check.run).future()
    return result


def _finding(node: str, result: futures.Future[None], compared: str) -> Finding:
    if not result.done():
        return Finding("error", node, f"no result within {WAIT_S:g} s", "check its disks and network, and try again")
    if not (error := result.exception()):
        return Finding("ok", node, f"passed ({compared})", "")
    error = original_error(error)
    action = error.action if isinstance(error, MagicIDError) else "see that node's Ray logs"
    return Finding("error", node, cause(error).removeprefix(f"on {node}: ").removeprefix(f"{node} "), action)
