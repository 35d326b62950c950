"""Finds a rule's classifier and labels without loading PyTorch, so that a wrong policy is reported quickly."""

from __future__ import annotations

import difflib
from pathlib import Path

from magicid.errors import BackboneError, RecipeError
from magicid.models import locations
from magicid.models.download import cache, classifiers, sources
from magicid.models.inspection.files import Files
from magicid.videos.moderation.policy import Policy, Rule


def folder_of(rule: Rule, key: str) -> Path:
    """Return the local folder of a rule's classifier. A remote classifier is downloaded on first use.

    Args:
        key: `classifiers.TEXT` or `classifiers.IMAGE`.

    Raises:
        BackboneError: The folder is missing or incomplete, or holds another kind of model.
        StorageError: The classifier's storage is unavailable.
    """
    try:
        if (repository := sources.hub_id(rule.model)) and not cache.folder_of(rule.model).is_dir():
            classifiers.check_repository(repository)
        folder = locations.resolve(rule.model)
        classifiers.check_folder(key, folder)
    except BackboneError as error:
        raise BackboneError(error.problem, "correct the policy, or run `magicid models fetch --moderation`") from error
    return folder


def label_indices(rule: Rule, folder: Path) -> list[int]:
    """Return the positions of a rule's labels in its classifier's output.

    Case is ignored. A label such as ImageNet's `tabby, tabby cat` also matches each of its comma-separated names.

    Raises:
        RecipeError: The classifier lacks one of the labels, so the rule would never block anything for it.
    """
    indices: dict[str, set[int]] = {}
    for index, label in Files.at(folder).json("config.json").get("id2label", {}).items():
        for name in (label, *label.split(",")):
            indices.setdefault(name.strip().casefold(), set()).add(int(index))
    for label in rule.labels:
        if label.casefold() not in indices:
            nearest = difflib.get_close_matches(label.casefold(), indices, 6, cutoff=0)
            problem = f"the classifier of the moderation category {rule.category!r} has no label {label!r}"
            raise RecipeError(problem, f"use a label from id2label in its config.json, such as {nearest}")
    return sorted({index for label in rule.labels for index in indices[label.casefold()]})


def rules_by_key(policy: Policy) -> list[tuple[str, Rule]]:
    """Return each rule of a policy, with `classifiers.TEXT` or `classifiers.IMAGE` for its kind of classifier."""
    return [(classifiers.TEXT, rule) for rule in policy.text] + [(classifiers.IMAGE, rule) for rule in policy.image]
