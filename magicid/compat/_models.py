"""The functions with which version 0.1.0 downloaded and checked models."""

from __future__ import annotations

from pathlib import Path

from magicid import video_models
from magicid.errors import BackboneError
from magicid.models.download import fetch, hub, packs
from magicid.models.download.sources import Source


def check_folder(folder: Path, pipeline_class: str) -> None:
    """Raise BackboneError unless the folder holds a supported pipeline of this diffusers class."""
    index = video_models.read_index(folder)
    if not any(model.pipeline == pipeline_class and model.holds(index) for model in video_models.known().values()):
        raise BackboneError(
            f"{folder} does not hold a supported {pipeline_class}", "correct backbone.path or backbone.kind"
        )


def from_hub(repository: str, working: Path, before: Path, licence: str = "") -> None:
    """Download a repository into `working`. Files of the incomplete copy `before` are downloaded again."""
    fetch.from_hub(repository, working, licence)


def is_whole(source: Source, location: str | Path) -> bool:
    """Return whether a folder holds the whole model."""
    return fetch.is_complete(source.key, location, source.kind)


def size(source: Source) -> int:
    """Return the size of a model's download in bytes, as its publisher reports it."""
    if source.file:
        return packs.size(source.url)
    snapshots = (
        [hub.list_model_files(source.repository)]
        if source.repository
        else [hub.look_at_file(file) for file in source.hub_files]
    )
    return sum(sum(snapshot.sizes.values()) for snapshot in snapshots)


def init_source(
    self: Source,
    name: str,
    key: str,
    licence: str,
    repository: str = "",
    address: str = "",
    file: str = "",
    kind: str = "",
) -> None:
    """Initialise a `Source` from positional arguments that lack `faces`."""
    Source.__init__(self, name, key, licence, repository, address=address, file=file, kind=kind)
