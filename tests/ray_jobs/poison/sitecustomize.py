"""Injects faults into every Python process that has this folder on its path. An id `<stage>-<way>` selects the fault.

    generation-hang, reward-exit, photos-raise, training-allocate, ...

With `training-alone`, a trainer's second worker loses the storage once; a marker in $MAGICID_POISON records that.
Only one clip per person is poisoned, so that tests can check that the others are still generated.
"""

from __future__ import annotations

import importlib.abc
import importlib.util
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any


def go_wrong(identity_id: str | None, stage: str) -> None:
    """Trigger the fault that the identity's id names, if it is meant for this stage."""
    if not identity_id or not identity_id.startswith(f"{stage}-"):
        return
    way = identity_id.removeprefix(f"{stage}-")
    if way == "raise":
        raise ValueError(f"poison in {stage}")
    if way == "hang":
        time.sleep(10_000)
    if way == "exit":
        os._exit(1)
    if way == "allocate":
        blocks = []
        while True:
            blocks.append(bytearray(2**26))
    if way == "alone":
        lose_the_storage_once()


def lose_the_storage_once() -> None:
    """Raise a storage outage on rank 1, the first time only."""
    import ray.train

    from magicid.errors import StorageError

    mark = Path(os.environ["MAGICID_POISON"], "lost")
    if ray.train.get_context().get_world_rank() == 1 and not mark.exists():
        mark.touch()
        raise StorageError("the storage is away", "wait") from ConnectionError("reset")


def before(owner: Any, name: str, look: Callable[..., tuple[str | None, str]]) -> None:
    """Patch `owner.name` to trigger a fault first. `look` maps the call's arguments to an identity id and a stage."""
    whole = getattr(owner, name)

    def poisoned(*arguments: Any, **named: Any) -> Any:
        go_wrong(*look(*arguments))
        return whole(*arguments, **named)

    setattr(owner, name, poisoned)


def first(clip: Any) -> str | None:
    """Return the clip's identity id if the clip was made from the first photo, and otherwise None."""
    photo = str(clip.photo_uri or "")
    return clip.identity_id if photo.endswith("photo-1.png") else None


TARGETS: dict[str, Callable[[Any], None]] = {
    "magicid.clips.generation": lambda m: before(m.Generator, "_make", lambda self, clip: (first(clip), "generation")),
    "ray_jobs.clips.stages": lambda m: before(m.ScoreMotion, "score", lambda self, row, *_: (first(row), "reward")),
    "magicid.people.identities": lambda m: before(m, "check_identity", lambda row, *_: (row.id, "photos")),
    "ray_jobs.training.worker": lambda m: before(
        m.TrainingWorker, "_sft", lambda self, stills, task, *_: (task.identity_id, "training")
    ),
}


class _AfterImport(importlib.abc.MetaPathFinder):
    """Calls the target's function when its module has been imported."""

    def find_spec(self, name: str, path: Any, target: Any = None) -> Any:
        if name not in TARGETS:
            return None
        sys.meta_path.remove(self)
        try:
            spec = importlib.util.find_spec(name)
        finally:
            sys.meta_path.insert(0, self)
        assert spec is not None
        loader: Any = spec.loader
        run = loader.exec_module

        def exec_module(module: Any) -> None:
            run(module)
            TARGETS[name](module)

        loader.exec_module = exec_module
        return spec


if os.environ.get("MAGICID_POISON"):
    sys.meta_path.insert(0, _AfterImport())
