"""Compares the disk space that `magicid models fetch` needs, with the optional 16-bit copy, with the free space."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from rich.filesize import decimal

from magicid import video_models
from magicid.models.download import hub
from magicid.models.download.preparing import missing_copies
from magicid.operations.planning.downloads import ModelToFetch, check_room, existing_parent, free_bytes
from magicid.recipe import Recipe

RESERVE = 10 * 10**9
"""The bytes that should stay free for a run's clips and checkpoints, and for Ray's logs."""


@dataclass(frozen=True)
class Budget:
    """What a fetch will write.

    Attributes:
        disk: the bytes on local disks, including a local 16-bit copy.
        copy: the bytes of the 16-bit copy, or 0 if none is needed or it does not fit.
    """

    disk: int
    copy: int
    warnings: list[str] = field(default_factory=list)


def budget(downloads: Mapping[ModelToFetch, int], video: ModelToFetch | None, copy: int) -> Budget:
    """Check each disk, and leave out the video model's copy of `copy` bytes if it would use the reserve.

    Args:
        downloads: the bytes that each missing model needs on the disk.

    Raises:
        BackboneError: The downloads alone do not fit.
    """
    disks: dict[int, list[ModelToFetch]] = {}
    for model in downloads:
        disks.setdefault(_device(model), []).append(model)
    warnings = []
    needed = {device: sum(downloads[model] for model in models) for device, models in disks.items()}
    for device, models in disks.items():
        check_room(models, needed[device])
        if needed[device] and (left := free_bytes(models[0]) - needed[device]) < RESERVE:
            warnings.append(
                f"the download leaves {decimal(left)} free in {existing_parent(models[0].folder)}: "
                f"keep {decimal(RESERVE)} for a run, or put its --out on another disk"
            )
    total = sum(needed.values())
    if video is None or not copy or "://" in video.target:
        return Budget(total, copy, warnings)
    if (left := free_bytes(video) - needed.get(_device(video), 0)) >= copy + RESERVE:
        return Budget(total + copy, copy, warnings)
    warnings.append(
        f"the 16-bit copy is skipped: it needs {decimal(copy)} and a reserve of {decimal(RESERVE)} for runs, but only "
        f"{decimal(left)} are free for both. Runs load the larger original; free some space and repeat to add the copy"
    )
    return Budget(total, 0, warnings)


def copy_size(recipe: Recipe, video: ModelToFetch) -> int:
    """Return the bytes of the 16-bit copies that the video model lacks. Before its download, this is an estimate.

    Raises:
        BackboneError, StorageError: The model cannot be listed.
    """
    if complete := (video.destination if video.is_there() else video.own()):
        return sum(copy.size for copy in missing_copies(recipe, complete))
    return estimated_copy_size(recipe, hub.list_model_files(video.source.repository).sizes) if video.source else 0


def estimated_copy_size(recipe: Recipe, sizes: Mapping[str, int]) -> int:
    """Estimate the 16-bit copy's bytes from a repository's file sizes, by path.

    A listing names no precision. A part counts as float32 unless it has about two bytes per published parameter.
    """
    if recipe.backbone.dtype == "float32":
        return 0
    model = video_models.get(recipe.backbone.kind)
    published = model.published_as(recipe.backbone.path).parameters
    total = 0
    for parts, count in (
        (model.experts, len(model.experts) * published.transformer),
        (model.text_parts, published.text),
    ):
        stored = sum(size for name, size in sizes.items() if name.partition("/")[0] in parts)
        if not 1.6 * count < stored < 2.4 * count:
            total += stored // 2
    return total


def _device(model: ModelToFetch) -> int:
    return existing_parent(model.folder).stat().st_dev
