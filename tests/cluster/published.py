"""Validate the manifests in cluster/ against published schemas, rejecting unknown fields. See schemas/README.md."""

from __future__ import annotations

import functools
import json
import os
from importlib import resources
from pathlib import Path
from typing import Any

import yaml
from jsonschema import Draft202012Validator
from referencing import Registry, Resource
from referencing.jsonschema import DRAFT202012

KUBERNETES = "v1.34.0"  # the oldest version that the manifests support
_FOLDER = f"kubernetes-json-schema/{KUBERNETES}-local-strict"
_TRANSCRIBED = Path(__file__).parent / "schemas"


def problems(manifest: dict[str, Any]) -> list[str]:
    """Return the schema violations of a Kubernetes object, each with its JSON path."""
    return _validation_errors(_validator(manifest["apiVersion"], manifest["kind"]), manifest)


def autoscaler_problems(config: dict[str, Any]) -> list[str]:
    """Return the violations of Ray's schema in a `ray up` configuration."""
    return _validation_errors(
        Draft202012Validator(json.loads((resources.files("ray.autoscaler") / "ray-schema.json").read_text())), config
    )


def _validation_errors(validator: Draft202012Validator, value: dict[str, Any]) -> list[str]:
    return [f"{error.json_path}: {error.message}" for error in validator.iter_errors(value)]


@functools.cache
def _validator(api_version: str, kind: str) -> Draft202012Validator:
    if (api_version, kind) in _operator_schemas():
        schema = _operator_schemas()[api_version, kind]
    else:  # networking.k8s.io/v1 -> networking-v1, as the package names its files
        group, _, version = api_version.rpartition("/")
        name = "-".join(part for part in (kind.lower(), group.split(".")[0], version) if part)
        schema = _kubernetes(f"{name}.json")
    return Draft202012Validator(schema, registry=_definitions())


@functools.cache
def _definitions() -> Registry[Any]:
    definitions = Resource.from_contents(_kubernetes("_definitions.json"), default_specification=DRAFT202012)
    registry: Registry[Any] = Registry().with_resource("/api/_definitions.json", definitions)
    return (definitions @ registry).crawl()


def _kubernetes(name: str) -> dict[str, Any]:
    content: dict[str, Any] = json.loads((resources.files("kubernetes_validate") / _FOLDER / name).read_text())
    return content


@functools.cache
def _operator_schemas() -> dict[tuple[str, str], dict[str, Any]]:
    """Map (apiVersion, kind) to the schema of each custom resource, from schemas/ or the CRDs in `MAGICID_CRDS`."""
    schemas = {}
    if crds := os.environ.get("MAGICID_CRDS"):
        for file in sorted(Path(crds).glob("*.yaml")):
            crd = yaml.load(file.read_text(), yaml.CSafeLoader)["spec"]
            for version in crd["versions"]:
                schema = _strict(version["schema"]["openAPIV3Schema"])
                schema["properties"]["metadata"] = {"type": "object"}
                schemas[f"{crd['group']}/{version['name']}", crd["names"]["kind"]] = schema
        return schemas
    versions = {
        "gateway": "gateway.networking.k8s.io/v1",
        "kuberay": "ray.io/v1",
        "kueue": "kueue.x-k8s.io/v1beta2",
        "prometheus": "monitoring.coreos.com/v1",
    }
    for name, api_version in versions.items():
        transcribed = yaml.safe_load((_TRANSCRIBED / f"{name}.yaml").read_text())
        for kind, spec in transcribed["kinds"].items():
            schemas[api_version, kind] = {
                "$defs": transcribed["$defs"],
                "type": "object",
                "required": ["metadata", "spec"],
                "additionalProperties": False,
                "properties": {
                    "apiVersion": {"const": api_version},
                    "kind": {"const": kind},
                    "metadata": {
                        "$ref": "/api/_definitions.json#/$defs/io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"
                    },
                    "spec": spec,
                },
            }
    return schemas


def _strict(schema: Any) -> Any:
    """Convert a CRD's OpenAPI schema to a JSON Schema that rejects unknown fields, as a strict API server does."""
    if isinstance(schema, list):
        return [_strict(item) for item in schema]
    if not isinstance(schema, dict):
        return schema
    new = {key: _strict(value) for key, value in schema.items() if key not in ("description", "format")}
    if schema.get("x-kubernetes-int-or-string") is True:
        new = {"type": ["integer", "string"]}
    elif isinstance(schema.get("properties"), dict) and not schema.get("x-kubernetes-preserve-unknown-fields"):
        new["additionalProperties"] = False
    return new
