"""Compares a node's models with another node's, through the hashes that each node stores for its files."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from magicid import storage, video_models
from magicid.errors import BackboneError
from magicid.models import fingerprint, locations
from magicid.models.contents import LocalContents
from magicid.models.download import cache
from magicid.operations._node_check.errors import NodeError, naming_node
from magicid.recipe import Recipe
from magicid.runs._model_hashes import model_sha256

VIDEO_MODEL = "backbone.path"
_COPY = "copy the model to that path on the node, or name it by a URL, from which every node fetches it"


@dataclass(frozen=True)
class Model:
    """A model as every node must have it.

    Attributes:
        key: the recipe key or setting that names it.
        text_sha256: the hash of a video model's text encoders, which `sha256` omits. It is compared unless it is empty.
    """

    key: str
    location: str
    sha256: str
    text_sha256: str = ""

    def check(self, node: str, recipe: Recipe) -> None:
        """Raise NodeError if this node lacks the model or has other files. A remote model is not downloaded."""
        name = f"{self.key} {storage.public_name(self.location)}"
        is_remote = locations.is_remote(self.location)
        with naming_node(node, "model"):
            try:
                own = _describe(self.key, self.location, recipe)
            except BackboneError as error:
                action = error.action if is_remote else _COPY
                raise NodeError(f"node {node} cannot use {name}: {error.problem}", action, "model") from error
        if not fingerprint.is_same_model(self.sha256, own.sha256):
            difference = f"its hash is {own.sha256[:12]} instead of {self.sha256[:12]}"
        elif self.text_sha256 and own.text_sha256 not in ("", self.text_sha256):
            difference = "its text encoder differs"
        else:
            return
        action = f"remove {cache.folder_of(self.location)}* on the node with the outdated copy" if is_remote else _COPY
        raise NodeError(f"node {node} has another model at {name}: {difference}", action, "model")


def describe_models(recipe: Recipe, located: Mapping[str, str]) -> tuple[Model, ...]:
    """Hash this node's models, given their locations by key. Raises BackboneError or StorageError."""
    return tuple(_describe(key, location, recipe) for key, location in located.items())


def _describe(key: str, location: str, recipe: Recipe) -> Model:
    if key != VIDEO_MODEL:
        return Model(key, location, model_sha256(location))
    sha256 = locations.base_sha256(recipe)
    if locations.is_remote(location):  # A node could have to download a text encoder only to hash it.
        return Model(key, location, sha256)
    contents = LocalContents(locations.resolve(location))
    parts = video_models.get(recipe.backbone.kind).text_parts
    return Model(key, location, sha256, fingerprint.of_model(contents, tuple(parts), has_own_loader=False))
