"""The one list of import paths and names from earlier releases, and the import hook that keeps all of them working.

`PLACES` has the modules that moved, `NAMES` the modules that became packages, and `ALIASES` the functions, classes and
constants that were renamed or moved. Add an entry here instead of leaving an alias in the module. New code uses the
current names, which are the only ones that type checkers see.
"""

from __future__ import annotations

import importlib.util
import pkgutil
import sys
from collections.abc import Callable, Sequence
from importlib.abc import InspectLoader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType
from typing import Any, cast

_CLI = "magicid.cli"
_TRAINING = "magicid.world.training"
PLACES = {
    **{
        f"magicid.rewards.{name}": f"magicid.method.{name}"
        for name in ("fronts", "pair_kinds", "ranking", "scale", "selection")
    },
    **{
        f"magicid.adapters.{name}": f"magicid.method.{name}"
        for name in ("candidates", "framing", "retention", "rounds", "shares")
    },
    "magicid.attempts": "magicid.runs.attempts",
    "magicid.backbones.hunyuan": "magicid.backbones.pipeline",
    "magicid.backbones.random_weights": "magicid.planning.random_weights",
    "magicid.backbones.wan": "magicid.backbones.pipeline",
    "magicid.backbones.whole_text": "magicid.video_models.whole_text",
    "magicid.candidates": "magicid.method.candidates",
    "magicid.captions": "magicid.people.captions",
    "magicid.cards": "magicid.planning.cards",
    "magicid.certificates": "magicid.adapters.certificates",
    "magicid.check": "magicid.operations.check",
    "magicid.cli.errors": "magicid.terminal",
    "magicid.cli.tables": "magicid.terminal",
    "magicid.cli_captions": f"{_CLI}.captions",
    "magicid.cli_errors": "magicid.terminal",
    "magicid.cli_fleet": f"{_CLI}.runs",
    "magicid.comfyui": "magicid.adapters.comfyui",
    "magicid.commands": "magicid.runs.commands",
    "magicid.consent_of_adapters": "magicid.adapters.refusals",
    "magicid.contact_sheet": "magicid.people.contact_sheet",
    "magicid.costs": "magicid.planning.costs",
    "magicid.erasure": "magicid.deletion.sweep",
    "magicid.erasure_proof": "magicid.deletion.proof",
    "magicid.evaluation.commands": f"{_CLI}.evaluation",
    "magicid.evaluation.consisid": "magicid.laboratory.consisid",
    "magicid.faces": "magicid.people.faces",
    "magicid.framing": "magicid.clips.framing",
    "magicid.generation": "magicid.clips.generation",
    "magicid.hdr": "magicid.people.hdr",
    "magicid.identities": "magicid.people.identities",
    "magicid.inspection": "magicid.models.inspection",
    "magicid.lease": "magicid.runs.lease",
    "magicid.ledger": "magicid.runs.ledger",
    "magicid.lora_files": "magicid.adapters.lora_files",
    "magicid.manifests": "magicid.people.manifests",
    "magicid.memory": "magicid.planning.memory",
    "magicid.models.download.plan": "magicid.planning.downloads",
    "magicid.operations.erasure": "magicid.deletion.sweep",
    **{
        f"magicid.operations.erasure_{name}": f"magicid.deletion.{name}"
        for name in ("paths", "proof", "search", "tables", "traces")
    },
    "magicid.originals": "magicid.people.originals",
    "magicid.people_lists": "magicid.people.lists",
    "magicid.people.consent_of_adapters": "magicid.adapters.refusals",
    "magicid.photo_formats": "magicid.people.photo_formats",
    "magicid.photos": "magicid.people.photos",
    "magicid.plan": "magicid.planning.plan",
    "magicid.prompt_models": "magicid.clips.prompt_models",
    "magicid.prompts": "magicid.clips.prompts",
    "magicid.provenance": "magicid.adapters.provenance",
    "magicid.people_lists.workbook_errors": "magicid.people.lists.workbooks",
    "magicid.published": "magicid.models.download",
    "magicid.published.plan": "magicid.planning.downloads",
    "magicid.rehearsal": "magicid.planning.rehearsal",
    "magicid.rehearsal_parts": "magicid.planning.rehearsal_parts",
    "magicid.report.readiness": "magicid.compat.readiness",
    "magicid.repository": "magicid.clips.wanted",
    "magicid.rewards.raft_weights": "magicid.models.download.raft_weights",
    "magicid.rewards.rows": "magicid.method.scale",
    "magicid.run": "magicid.runs.directory",
    "magicid.same_photos": "magicid.people.same_photos",
    "magicid.selection": "magicid.method.selection",
    "magicid.shared_clips": "magicid.clips.shared_clips",
    "magicid.status": "magicid.operations.status",
    "magicid.status_view": "magicid.operations.status_view",
    "magicid.study.commands": f"{_CLI}.study",
    "magicid.tokenizers": "magicid.models.tokenizers",
    "magicid.torch_files": "magicid.models.torch_files",
    "magicid.training.hold": "magicid.compat.hold",
    "magicid.training.likeness": "magicid.compat.likeness",
    "magicid.training.tokens": "magicid.laboratory.tokens",
    "magicid.training.torch_engine": "magicid.training.engine",
    "magicid.weights": "magicid.models.locations",
    "magicid.world.clip_pool": f"{_TRAINING}.clip_pool",
    "magicid.world.degradation": f"{_TRAINING}.degradation",
    "magicid.world.face_pool": f"{_TRAINING}.face_pool",
    "magicid.world.measure": "magicid.laboratory.face_world",
    "magicid.world.muon": f"{_TRAINING}.muon",
    "magicid.world.prompt_batches": f"{_TRAINING}.prompt_batches",
    "magicid.world.prompt_examples": f"{_TRAINING}.prompt_examples",
    "magicid.world.train_classifier": f"{_TRAINING}.classifier",
    "magicid.world.train_detector": f"{_TRAINING}.detector",
    "magicid.world.train_identity": f"{_TRAINING}.identity",
    "magicid.world.train_motion": f"{_TRAINING}.motion",
    "magicid.world.train_pose": f"{_TRAINING}.pose",
    "magicid.world.train_prompt": f"{_TRAINING}.prompt",
    "magicid.world.train_vae": f"{_TRAINING}.vae",
    "magicid.world.train_video": f"{_TRAINING}.video",
    "magicid.world.training_loop": f"{_TRAINING}.loop",
}
"""The current import path for each old one. An entry for a package also covers its submodules."""

NAMES = {
    _CLI: {
        "adapters": "published alias_names told_alias list_adapters show_adapter verify_adapters set_alias roll_back "
        "delete_adapters",
        "identities": "delete_identity",
        "options": "load_recipe",
        "recipes": "check summary",
        "runs": "report",
        "tables": "show show_rejected",
    },
    "magicid.clips": {"mp4": "Frames encode_mp4 decode_mp4 read_clip inflate_photo pan_photo"},
}
"""For each module that became a package: its submodules, with the top-level names that moved into each."""

ALIASES = {
    "magicid.backbones.pipeline": {
        "HunyuanBackbone": "PipelineBackbone",
        "WanBackbone": "PipelineBackbone",
        "part_dtypes": "magicid.backbones.loading:part_dtypes",
    },
    _CLI: {"tell_version": "print_version"},
    f"{_CLI}.adapters": {"told_alias": "print_alias"},
    "magicid.clips.wanted": {"AdapterRef": "AdapterFile"},
    "magicid.deletion.paths": {"AT_ONCE": "magicid._threads:AT_ONCE"},
    "magicid.evaluation.folder": {"Person": "PersonReferences"},
    "magicid.evaluation.metrics.sample": {"each": "map_samples"},
    "magicid.laboratory.people": {"Person": "StudySubject"},
    "magicid.laboratory.repositories": {"Start": "magicid.laboratory.training:Start"},
    "magicid.models.inspection.files": {"Files.told": "Files.display_name"},
    "magicid.moderation.interface": {"ModerationUnavailable": "magicid.errors:ModerationUnavailable"},
    "magicid.models.locations": {
        name: f"magicid.planning.needed_models:{name}"
        for name in ("NO_FOLDER", "model_folders", "model_locations", "optional_locations")
    },
    "magicid.deletion.sweep": {
        **{
            name: f"magicid.deletion.search:{name}"
            for name in ["HEX", "files", "mentions", "named", "names_in_path", "row_of"]
        },
        "AT_ONCE": "magicid._threads:AT_ONCE",
        "PERSONAL": "magicid.runs.layout:PERSONAL_FOLDERS",
        "TOMBSTONES": "magicid.runs.tombstones:TOMBSTONES",
        "erased": "magicid.runs.tombstones:erased",
        "tombstone": "magicid.runs.tombstones:id_hash",
    },
    "magicid.people.lists.columns": {"Columns.tell": "Columns.log_ignored"},
    "magicid.people.permission": {"Refusals.said": "Refusals.denial_reason", "told": "format_denial_reason"},
    "magicid.planning.costs": {"sizes": "magicid.planning.sizes:sizes"},
    "magicid.planning.memory": {
        "parameter_count": "magicid.planning.sizes:parameter_count",
        "parameters": "magicid.planning.sizes:parameters",
    },
    "magicid.recipe.needed": {"USED": "magicid.recipe.clips:USED", "rewarded": "magicid.rewards.registry:rewarded"},
    "magicid.report.reading": {"Person": "IdentityData"},
    "magicid.method.selection": {
        "LOOKED_AT": "magicid.recipe.training:FACE_LOSS_FRAMES",
        "USED": "magicid.recipe.clips:USED",
    },
    "magicid.runs.tombstones": {"memory": "read", "remember": "update", "tombstone": "id_hash"},
    "magicid.storage": {"T": "magicid.storage.connection:T", "told": "wrap_storage_errors"},
    "magicid.terminal": {"told_plainly": "exits_on_error"},
    "magicid.training": {"FACE_PIXELS": "magicid.rewards:FACE_PIXELS"},
    "magicid.compat.hold": {"guided_target": "magicid.training.losses.reference:guided_target"},
    "magicid.training.hpo": {
        **{name: f"magicid.compat.hpo:{name}" for name in ("FOLLOWED", "train_hpo")},
        **{
            name: f"magicid.training.losses.preference:{name}"
            for name in ("LOGGED", "PairBatch", "load_batch", "pair_gradients", "reference_errors")
        },
    },
    "magicid.compat.likeness": {
        **{name: f"magicid.rewards.likeness:{name}" for name in ("FaceNetwork", "Look", "look", "person_of")},
        **{name: f"magicid.training.own_clips:{name}" for name in ("OwnClips", "landmarks_of")},
        "MOST_NOISE": "FACE_MAX_NOISE",
    },
    "magicid.training.losses.face_identity": {"noise_with_faces": "magicid.training.losses.face_loss:noise_with_faces"},
    "magicid.training.pairs": {"FRAMES_PER_LATENT": "VideoModel.frame_step"},
    "magicid.training.sft": {"FRAMES_PER_LATENT": "magicid.training.pairs:FRAMES_PER_LATENT"},
    "magicid.video_models.external": {"ALLOWED_VARIABLE": "VIDEO_MODELS.variable"},
}
"""For each module: its old names, each with the current name in that module, or with `module:name` in another one."""


def place(name: str) -> str | None:
    """Return the current import path for an old one, or None if that module never moved."""
    prefix, suffix = name, ""
    while prefix not in PLACES:
        prefix, dot, last = prefix.rpartition(".")
        suffix = f".{last}{suffix}"
        if not dot:
            return None
    return PLACES[prefix] + suffix


def names(package: str) -> Callable[[str], Any]:
    """Return a module-level `__getattr__` for a package that was released as a single module.

    It finds the old module's names in the submodules to which they moved, so that old imports still work.
    """
    modules = {
        name: f"{package}.{module}" for module, moved_names in NAMES[package].items() for name in moved_names.split()
    }

    def get(name: str) -> Any:
        if name not in modules:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return getattr(importlib.import_module(modules[name]), name)

    return get


class _LoaderWithOldNames(SourceFileLoader):
    """Runs a module, and then adds its old names from `NAMES` and `ALIASES`."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        if self.name in NAMES:
            vars(module)["__getattr__"] = names(self.name)
        for old, current in ALIASES.get(self.name, {}).items():
            class_name, _, name = old.rpartition(".")
            value = pkgutil.resolve_name(current if ":" in current else f"{self.name}:{current}")
            setattr(getattr(module, class_name) if class_name else module, name, value)
            if not class_name and "__all__" in vars(module):
                module.__all__.append(name)


class _Moved(MetaPathFinder, InspectLoader):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname in NAMES or fullname in ALIASES:
            spec = PathFinder.find_spec(fullname, path)
            if spec and isinstance(spec.loader, SourceFileLoader):
                spec.loader = _LoaderWithOldNames(fullname, spec.loader.path)
            return spec
        current_name = place(fullname)
        spec = importlib.util.find_spec(current_name) if current_name else None
        if spec is None:
            return None
        is_package = spec.submodule_search_locations is not None
        return ModuleSpec(fullname, self, origin=spec.origin, is_package=is_package)

    def __init__(self) -> None:
        self._specs: dict[str, ModuleSpec | None] = {}  # the original specs, which the import system overwrites

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = importlib.import_module(cast(str, place(spec.name)))
        self._specs.setdefault(module.__name__, module.__spec__)
        return module

    def exec_module(self, module: ModuleType) -> None:
        module.__spec__ = self._specs[module.__name__]

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the moved module's code, which `python -m` needs."""
        spec = importlib.util.find_spec(cast(str, place(fullname)))
        return cast(InspectLoader, spec.loader).get_code(spec.name) if spec else None

    def get_source(self, fullname: str) -> str | None:
        return None


def install() -> None:
    """Register the import hook that redirects old module paths and adds old names.

    It goes directly before Python's own path finder, which would load a moved package a second time. Other import
    hooks, such as a tracing library's, therefore still see every module.
    """
    if not any(isinstance(finder, _Moved) for finder in sys.meta_path):
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _Moved())
