"""Redirects paths in a run directory, so that a trial of other settings (a variant) overwrites no other training.

Each person has a `Workspace` for the variant, whose folder is `training/<id>/pilot/<hash of the settings>`. For
example, `training/ada/hpo` becomes `<folder>/hpo`, and `evaluation/ada` becomes `<folder>/evaluation`. Supervised
fine-tuning has a separate `sft_folder`, which variants with the same SFT settings share.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace

from magicid.operations._pilot.reuse import Workspace
from magicid.runs import layout
from magicid.runs.directory import Run
from magicid.schema import Identity
from ray_jobs.runtime.node_check import RELEASE_ONLY, CheckedRun

_FOLDERS = "|".join(["training", *layout.TABLE_FOLDERS, *layout.EVALUATION_FOLDERS])
_OF_ONE_TRAINING = re.compile(rf"({_FOLDERS})/({layout.ID_PATTERN})(.*)")


class VariantRun(CheckedRun):
    """A run in which people have a variant's overrides, and the files of their training are in its workspace.

    Photos, clips, scores and published versions stay in their places, so all variants share them.
    """

    def __init__(self, run: Run, workspaces: Mapping[str, Workspace]) -> None:
        super().__init__(run.location, run.node_check if isinstance(run, CheckedRun) else RELEASE_ONLY)
        self.workspaces = workspaces

    def path(self, *parts: str) -> str:
        return super().path(self.stored_name("/".join(parts)))

    def stored_name(self, name: str) -> str:
        match = _OF_ONE_TRAINING.fullmatch(name)
        if not match or match[2] not in self.workspaces or match[3].startswith("/pilot/"):
            return name
        top = match[1]
        workspace = self.workspaces[match[2]]
        rest = match[3]
        if top != "training":
            return f"{workspace.folder}/{top}{rest}"
        return workspace.sft_folder + rest.removeprefix("/sft") if rest.startswith("/sft") else workspace.folder + rest

    def identity(self, identity_id: str) -> Identity:
        stored = super().identity(identity_id)
        workspace = self.workspaces.get(identity_id)
        return replace(stored, overrides=dict(workspace.overrides)) if workspace else stored
