"""Renders the chart with Helm, and finds the parts of the result."""

from __future__ import annotations

import functools
import json
import re
import subprocess

import pytest
import yaml

from tests.cluster.manifests import CLUSTER, ROOT, groups
from tests.cluster.operators import NAMESPACE, Pod, ray_pod
from tests.programs import NO_HELM, find_helm, low_cpu_go_environment

CHART = CLUSTER / "helm/magicid"
EXAMPLES = {file.stem: file for file in sorted((CHART / "examples").glob("*.yaml"))}
_RUNBOOK = ROOT / "docs/runbook.md"


class HelmError(Exception):
    """Helm failed. The message is its output."""


def helm_program():
    return find_helm() or pytest.skip(NO_HELM)


def helm(*arguments, stdin=""):
    command = [helm_program(), *arguments]
    result = subprocess.run(command, input=stdin, env=low_cpu_go_environment(), capture_output=True, text=True)
    if result.returncode:
        raise HelmError(result.stderr + result.stdout)
    return result.stdout


_cached_helm = functools.cache(helm)


def render(example, *assignments, release="magicid", namespace=NAMESPACE, **values):
    """Return the objects of an example with further values, which are keywords or texts for `--set`."""
    options = ["-n", namespace, "-f", EXAMPLES[example], "-f", "-", *(f"--set={text}" for text in assignments)]
    return parse(_cached_helm("template", release, CHART, *options, stdin=json.dumps(values)))


def install_options():
    """Return the options with which the runbook installs and upgrades a release."""
    pattern = r"helm upgrade --install magicid cluster/helm/magicid -n magicid -f values.yaml (.*)"
    (documented,) = set(re.findall(pattern, _RUNBOOK.read_text()))
    return documented.split()


def operator_environment():
    """Return the environment variables with which the runbook installs KubeRay's operator."""
    (documented,) = re.findall(r"--set-json 'env=(.*)'", _RUNBOOK.read_text())
    return {each["name"]: each["value"] for each in json.loads(documented)}


def parse(text):
    return [each for each in yaml.load_all(text, yaml.CSafeLoader) if each]


def of_kind(objects, *kinds):
    return [each for each in objects if each["kind"] in kinds]


def only(objects, kind):
    (found,) = of_kind(objects, kind)
    return found


def serve_config(objects):
    return yaml.safe_load(only(objects, "RayService")["spec"]["serveConfigV2"])


def serve_settings(objects):
    return serve_config(objects)["applications"][0]["args"]


def ray_clusters(objects):
    """Return the specs of the training "cluster" and of the endpoint's, "serve", if they exist."""
    clusters = {}
    for each in objects:
        if each["kind"] == "RayCluster":
            clusters["cluster"] = each["spec"]
        elif each["kind"] == "RayService":
            clusters["serve"] = each["spec"]["rayClusterConfig"]
    return clusters


def pods(objects):
    """Return one pod of each kind. The keys are "<cluster> <group>", "Deployment" and "Job"."""
    found = {
        f"{name} {group.get('groupName', 'head')}": ray_pod(cluster, group)
        for name, cluster in ray_clusters(objects).items()
        for group in groups(cluster)
    }
    for each in of_kind(objects, "Deployment", "Job"):
        template = each["spec"]["template"]
        found[each["kind"]] = Pod(NAMESPACE, template["metadata"]["labels"], template["spec"])
    return found
