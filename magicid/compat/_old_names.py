"""The one list of import paths and names from earlier releases. The import hook in `magicid.moved` applies it.

`PLACES` has the modules that moved, `NAMES` the modules that became packages, and `ALIASES` the functions, classes and
constants that were renamed or moved. `OLD_SIGNATURES` has the functions whose parameters changed. An alias's target
or a wrapper is imported only when a program uses it.

Add an entry here instead of leaving an alias in the module. New code uses the current names, which are the only ones
that type checkers see.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

PLACES = {
    "magicid.adapters.candidates": "magicid.method.candidates",
    "magicid.adapters.framing": "magicid.method.framing",
    "magicid.adapters.retention": "magicid.method.retention",
    "magicid.adapters.rounds": "magicid.method.rounds",
    "magicid.adapters.shares": "magicid.method.shares",
    "magicid.attempts": "magicid.runs.attempts",
    "magicid.backbones": "magicid.models.backbones",
    "magicid.backbones.hunyuan": "magicid.models.backbones.pipeline",
    "magicid.backbones.random_weights": "magicid.operations.planning.random_weights",
    "magicid.backbones.wan": "magicid.models.backbones.pipeline",
    "magicid.backbones.whole_text": "magicid.video_models.whole_text",
    "magicid.candidates": "magicid.method.candidates",
    "magicid.captions": "magicid.people.captioning.captions",
    "magicid.cards": "magicid.operations.planning.cards",
    "magicid.certificates": "magicid.adapters.certificates",
    "magicid.check": "magicid.operations.check",
    "magicid.cli.errors": "magicid.utils.terminal",
    "magicid.cli.tables": "magicid.utils.terminal",
    "magicid.cli_captions": "magicid.cli.captions",
    "magicid.cli_errors": "magicid.utils.terminal",
    "magicid.cli_fleet": "magicid.cli.runs",
    "magicid.clips.delivery": "magicid.videos.encoding",
    "magicid.clips.h264_levels": "magicid.videos.h264_levels",
    "magicid.clips.joining": "magicid.videos.joining",
    "magicid.comfyui": "magicid.adapters.comfyui",
    "magicid.commands": "magicid.runs.commands",
    "magicid.consent_of_adapters": "magicid.adapters.refusals",
    "magicid.contact_sheet": "magicid.people.contact_sheet",
    "magicid.costs": "magicid.operations.planning.costs",
    "magicid.deletion": "magicid.operations.deletion",
    "magicid.devices": "magicid.utils.devices",
    "magicid.erasure": "magicid.operations.deletion.sweep",
    "magicid.erasure_proof": "magicid.operations.deletion.proof",
    "magicid.evaluation.commands": "magicid.cli.evaluation",
    "magicid.evaluation.consisid": "magicid.laboratory.consisid",
    "magicid.evaluation.report.readiness": "magicid.compat.readiness",
    "magicid.evaluation.report.svg": "magicid.compat._svg",
    "magicid.evaluation.user_study.commands": "magicid.cli.study",
    "magicid.external": "magicid.utils.external",
    "magicid.extras": "magicid.utils.extras",
    "magicid.faces": "magicid.people.images.faces",
    "magicid.framing": "magicid.clips.framing",
    "magicid.generation": "magicid.clips.generation",
    "magicid.hdr": "magicid.people.images.hdr",
    "magicid.identities": "magicid.people.identities",
    "magicid.ids": "magicid.utils.ids",
    "magicid.inspection": "magicid.models.inspection",
    "magicid.inspection.onnx_shapes": "magicid.compat._onnx_shapes",
    "magicid.lease": "magicid.runs.lease",
    "magicid.ledger": "magicid.runs.ledger",
    "magicid.lora_files": "magicid.adapters.lora_files",
    "magicid.lora_formats": "magicid.models.lora_formats",
    "magicid.machine": "magicid.utils.machine",
    "magicid.manifests": "magicid.people.manifests",
    "magicid.markdown": "magicid.utils.markdown",
    "magicid.memory": "magicid.operations.planning._memory",
    "magicid.models.backbones.hunyuan": "magicid.models.backbones.pipeline",
    "magicid.models.backbones.random_weights": "magicid.operations.planning.random_weights",
    "magicid.models.backbones.wan": "magicid.models.backbones.pipeline",
    "magicid.models.backbones.whole_text": "magicid.video_models.whole_text",
    "magicid.models.download.plan": "magicid.operations.planning.downloads",
    "magicid.models.inspection.onnx_shapes": "magicid.compat._onnx_shapes",
    "magicid.moderation": "magicid.videos.moderation",
    "magicid.operations.erasure": "magicid.operations.deletion.sweep",
    "magicid.operations.erasure_paths": "magicid.operations.deletion.paths",
    "magicid.operations.erasure_proof": "magicid.operations.deletion.proof",
    "magicid.operations.erasure_search": "magicid.operations.deletion.search",
    "magicid.operations.erasure_tables": "magicid.operations.deletion.tables",
    "magicid.operations.erasure_traces": "magicid.operations.deletion.traces",
    "magicid.operations.planning.fitting": "magicid.operations.planning._fitting",
    "magicid.operations.planning.memory": "magicid.operations.planning._memory",
    "magicid.operations.planning.rehearsal_parts": "magicid.operations.planning._rehearsal_parts",
    "magicid.operations.planning.requirements": "magicid.operations.planning._requirements",
    "magicid.operations.prompt_hints": "magicid.videos.prompt_hints",
    "magicid.operations.revisions": "magicid.adapters.revisions",
    "magicid.operations.verdict": "magicid.evaluation.verdict",
    "magicid.originals": "magicid.people.originals",
    "magicid.out_of_memory": "magicid.models.out_of_memory",
    "magicid.outcomes": "magicid.utils.outcomes",
    "magicid.people.blocks": "magicid.people.privacy.blocks",
    "magicid.people.captions": "magicid.people.captioning.captions",
    "magicid.people.consent": "magicid.people.privacy.consent",
    "magicid.people.consent_log": "magicid.people.privacy.consent_log",
    "magicid.people.consent_of_adapters": "magicid.adapters.refusals",
    "magicid.people.faces": "magicid.people.images.faces",
    "magicid.people.first_frames": "magicid.people.images.first_frames",
    "magicid.people.hdr": "magicid.people.images.hdr",
    "magicid.people.heads": "magicid.people.images.heads",
    "magicid.people.label_masks": "magicid.people.segmentation.label_masks",
    "magicid.people.lists.sidecars": "magicid.people.lists._sidecars",
    "magicid.people.lists.workbook_errors": "magicid.people.lists.workbooks",
    "magicid.people.masking": "magicid.people.segmentation.masking",
    "magicid.people.masks": "magicid.people.segmentation.masks",
    "magicid.people.monochrome": "magicid.people.images.monochrome",
    "magicid.people.permission": "magicid.people.privacy.permission",
    "magicid.people.person_words": "magicid.people.captioning.person_words",
    "magicid.people.photo_choice": "magicid.people.images.photo_choice",
    "magicid.people.photo_formats": "magicid.people.images.photo_formats",
    "magicid.people.photo_rules": "magicid.people.images.photo_rules",
    "magicid.people.photos": "magicid.people.images.photos",
    "magicid.people.same_photos": "magicid.people.privacy.same_photos",
    "magicid.people.scene_captions": "magicid.people.captioning.scene_captions",
    "magicid.people.segmenter": "magicid.people.segmentation.segmenter",
    "magicid.people.taken_down": "magicid.people.privacy.taken_down",
    "magicid.people.text_check": "magicid.people.captioning.text_check",
    "magicid.people.user_masks": "magicid.people.segmentation.user_masks",
    "magicid.people.video_display": "magicid.people.video_stills.video_display",
    "magicid.people.video_files": "magicid.people.video_stills._video_files",
    "magicid.people.video_photos": "magicid.people.video_stills._video_photos",
    "magicid.people.video_stills.video_files": "magicid.people.video_stills._video_files",
    "magicid.people.video_stills.video_photos": "magicid.people.video_stills._video_photos",
    "magicid.people_lists": "magicid.people.lists",
    "magicid.people_lists.workbook_errors": "magicid.people.lists.workbooks",
    "magicid.photo_formats": "magicid.people.images.photo_formats",
    "magicid.photos": "magicid.people.images.photos",
    "magicid.plan": "magicid.operations.planning.plan",
    "magicid.planning": "magicid.operations.planning",
    "magicid.prompt_models": "magicid.clips.prompt_models",
    "magicid.prompts": "magicid.clips.prompts",
    "magicid.provenance": "magicid.adapters.provenance",
    "magicid.published": "magicid.models.download",
    "magicid.published.plan": "magicid.operations.planning.downloads",
    "magicid.rehearsal": "magicid.operations.planning.rehearsal",
    "magicid.rehearsal_parts": "magicid.operations.planning._rehearsal_parts",
    "magicid.report": "magicid.evaluation.report",
    "magicid.report.readiness": "magicid.compat.readiness",
    "magicid.report.svg": "magicid.compat._svg",
    "magicid.repository": "magicid.clips.wanted",
    "magicid.rewards.fronts": "magicid.method.fronts",
    "magicid.rewards.pair_kinds": "magicid.method.pair_kinds",
    "magicid.rewards.raft_weights": "magicid.models.download.raft_weights",
    "magicid.rewards.ranking": "magicid.method.ranking",
    "magicid.rewards.rows": "magicid.method.scale",
    "magicid.rewards.scale": "magicid.method.scale",
    "magicid.rewards.selection": "magicid.method.selection",
    "magicid.run": "magicid.runs.directory",
    "magicid.same_photos": "magicid.people.privacy.same_photos",
    "magicid.selection": "magicid.method.selection",
    "magicid.shared_clips": "magicid.clips.shared_clips",
    "magicid.status": "magicid.operations.status",
    "magicid.status_view": "magicid.operations.status_view",
    "magicid.storage_errors": "magicid.storage.errors",
    "magicid.study": "magicid.evaluation.user_study",
    "magicid.study.commands": "magicid.cli.study",
    "magicid.terminal": "magicid.utils.terminal",
    "magicid.tokenizers": "magicid.models.tokenizers",
    "magicid.torch_files": "magicid.models.torch_files",
    "magicid.training.hold": "magicid.compat.hold",
    "magicid.training.likeness": "magicid.compat.likeness",
    "magicid.training.tokens": "magicid.laboratory.tokens",
    "magicid.training.torch_engine": "magicid.training.engine",
    "magicid.weights": "magicid.models.locations",
    "magicid.world.clip_pool": "magicid.world.training.clip_pool",
    "magicid.world.degradation": "magicid.world.training.degradation",
    "magicid.world.face_pool": "magicid.world.training.face_pool",
    "magicid.world.measure": "magicid.laboratory.face_world",
    "magicid.world.muon": "magicid.world.training.muon",
    "magicid.world.prompt_batches": "magicid.world.training.prompt_batches",
    "magicid.world.prompt_examples": "magicid.world.training.prompt_examples",
    "magicid.world.train_classifier": "magicid.world.training.classifier",
    "magicid.world.train_detector": "magicid.world.training.detector",
    "magicid.world.train_identity": "magicid.world.training.identity",
    "magicid.world.train_motion": "magicid.world.training.motion",
    "magicid.world.train_pose": "magicid.world.training.pose",
    "magicid.world.train_prompt": "magicid.world.training.prompt",
    "magicid.world.train_vae": "magicid.world.training.vae",
    "magicid.world.train_video": "magicid.world.training.video",
    "magicid.world.training_loop": "magicid.world.training.loop",
    "serve.backup.migration": "serve.run_migration",
}
"""The current import path for each old one. An entry for a package also covers its submodules.

A module that left a moved package is listed under both of the package's paths, because `from package import module`
uses the current one.
"""

NAMES = {
    "magicid.cli": {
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
    "magicid.adapters": {
        "check_may_enter": "check_import_allowed",
        "find": "look_up_version",
        "listing": "list_adapter_files",
        "resolve": "resolve_usable_version",
        "served": "served_version",
        "whole_versions": "complete_versions",
    },
    "magicid.adapters.names": {
        "check_may_enter": "check_import_allowed",
        "find": "look_up_version",
        "resolve": "resolve_usable_version",
        "served": "served_version",
    },
    "magicid.adapters.refusals": {"refused": "denied_identities"},
    "magicid.adapters.versions": {
        "listing": "list_adapter_files",
        "spelled": "canonical_id",
        "whole_versions": "complete_versions",
    },
    "magicid.cli": {
        "ADAPTER": "magicid.cli.adapters:_ADAPTER",
        "Adapter": "magicid.cli.adapters:Adapter",
        "EXTRA": "magicid.utils.terminal:OVERRIDES",
        "IDENTITY": "magicid.cli.adapters:_IDENTITY",
        "NOT_VALID": "magicid.cli.provenance:NOT_VALID",
        "NO_PROVENANCE": "magicid.cli.provenance:NO_PROVENANCE",
        "RECIPE": "magicid.cli.options:RECIPE",
        "RUN": "magicid.cli.options:RUN",
        "RUNS": "magicid.cli.identities:_RUNS",
        "adapters_app": "magicid.cli.adapters:app",
        "identities_app": "people",
        "now": "magicid.cli._compat:now",
        "tell_version": "print_version",
    },
    "magicid.cli.adapters": {"published": "list_adapter_folders", "told_alias": "print_alias"},
    "magicid.cli.evaluation": {"EXTRA": "OVERRIDES", "PART": "magicid.evaluation.resumable:PART"},
    "magicid.cli.options": {"OVERRIDES": "magicid.utils.terminal:OVERRIDES"},
    "magicid.clips.distillation": {"pinned": "pin_lora_hash"},
    "magicid.clips.framing": {"Framed": "FramedPhoto"},
    "magicid.clips.wanted": {"AdapterRef": "AdapterFile", "moving_seed": "magicid.laboratory.clips:_moving_seed"},
    "magicid.compat.hold": {"guided_target": "magicid.training.losses.reference:guided_target"},
    "magicid.compat.likeness": {
        "FaceNetwork": "magicid.rewards.likeness:FaceNetwork",
        "Look": "magicid.rewards.likeness:FaceSample",
        "MARGIN": "magicid.rewards:FACE_MARGIN",
        "MOST_NOISE": "FACE_MAX_NOISE",
        "OwnClips": "magicid.training.own_clips:OwnClips",
        "landmarks_of": "magicid.training.own_clips:landmarks_of",
        "look": "magicid.rewards.likeness:sample_faces",
        "person_of": "magicid.rewards.likeness:person_of",
    },
    "magicid.errors": {"described": "error_message"},
    "magicid.evaluation.cells": {
        "DIGITS": "magicid.compat._estimates:DIGITS",
        "measured": "measured_metrics",
        "named": "method_label",
    },
    "magicid.evaluation.folder": {"Person": "PersonReferences"},
    "magicid.evaluation.headline": {"Beyond": "BaselineComparison", "beyond": "compare_with_baselines"},
    "magicid.evaluation.intervals": {"bootstrap": "magicid.compat._estimates:bootstrap"},
    "magicid.evaluation.metrics.motion": {
        "dynamic_magnitude": "magicid.compat._metrics:dynamic_magnitude",
        "thinned": "subsample_frames",
    },
    "magicid.evaluation.metrics.pose": {"LENGTHS": "magicid.world.head_motion:LENGTHS"},
    "magicid.evaluation.metrics.sample": {
        "batched": "run_in_batches",
        "by_shape": "magicid.compat._metrics:by_shape",
        "each": "map_samples",
    },
    "magicid.evaluation.report.build": {"PROMPTS_SHOWN": "ROWS_SHOWN"},
    "magicid.evaluation.report.comparison": {
        "METHOD_NAMES": "magicid.compat._estimates:NAMES",
        "METRIC_NAMES": "magicid.compat._estimates:TITLES",
        "pooled": "pool_identities",
        "whole": "fully_evaluated_rows",
    },
    "magicid.evaluation.report.pareto": {"fronts": "magicid.compat._report:fronts", "shown": "choose_example_pairs"},
    "magicid.evaluation.report.reading": {"Person": "IdentityData"},
    "magicid.evaluation.results": {"grouped": "group_rows", "matched": "match_clips"},
    "magicid.evaluation.table": {
        "DIGITS": "magicid.compat._estimates:DIGITS",
        "Estimate": "magicid.compat._estimates:PersonEstimate",
        "METHODS": "magicid.compat._estimates:METHODS",
        "METRICS": "magicid.compat._estimates:METRICS",
        "NAMES": "magicid.compat._estimates:NAMES",
        "PersonEstimate": "magicid.compat._estimates:PersonEstimate",
        "TITLES": "magicid.compat._estimates:TITLES",
        "markdown": "magicid.compat._estimates:markdown",
        "measured": "magicid.compat._estimates:measured",
        "table": "magicid.compat._estimates:table",
    },
    "magicid.laboratory.clips": {"TextBank": "magicid.laboratory._compat:TextBank"},
    "magicid.laboratory.face_world": {"Asked": "LabelledPrompts", "ask": "build_prompts"},
    "magicid.laboratory.jitter": {"shaken": "add_jitter"},
    "magicid.laboratory.methods": {
        "CHEAPER": "magicid.laboratory._other_plans:CHEAPER",
        "DEMO_0_3_0": "magicid.laboratory._other_plans:DEMO_0_3_0",
        "DEV_BASE_CLIPS": "magicid.laboratory._other_plans:DEV_BASE_CLIPS",
        "DEV_CAPTIONS": "magicid.laboratory._other_plans:DEV_CAPTIONS",
        "DEV_CHEAPER": "magicid.laboratory._other_plans:DEV_CHEAPER",
        "DEV_LIKENESS": "magicid.laboratory._other_plans:DEV_LIKENESS",
        "DEV_LOSSES": "magicid.laboratory._other_plans:DEV_LOSSES",
        "DEV_MASKS": "magicid.laboratory._other_plans:DEV_MASKS",
        "DEV_MOVING": "magicid.laboratory._other_plans:DEV_MOVING",
        "DEV_ONE_ROOM": "magicid.laboratory._other_plans:DEV_ONE_ROOM",
        "DEV_ONE_ROOM_UNMASKED": "magicid.laboratory._other_plans:DEV_ONE_ROOM_UNMASKED",
        "DEV_PICTURES": "magicid.laboratory._other_plans:DEV_PICTURES",
        "DEV_ROBUSTNESS": "magicid.laboratory._other_plans:DEV_ROBUSTNESS",
        "DEV_ROUNDS": "magicid.laboratory._other_plans:DEV_ROUNDS",
        "DEV_SHORT_CLIPS": "magicid.laboratory._other_plans:DEV_SHORT_CLIPS",
        "DEV_SINGLE_FRAMES": "magicid.laboratory._other_plans:DEV_SINGLE_FRAMES",
        "DEV_STEPS": "magicid.laboratory._other_plans:DEV_STEPS",
        "DEV_TRUE_CFG": "magicid.laboratory._other_plans:DEV_TRUE_CFG",
        "LIKENESS": "magicid.laboratory._other_plans:LIKENESS",
        "PLANS": "magicid.laboratory.plans:PLANS",
        "QUICK": "magicid.laboratory._other_plans:QUICK",
        "TEST_CHEAPER": "magicid.laboratory._other_plans:CHEAPER",
        "only": "restrict_plan",
    },
    "magicid.laboratory.people": {
        "Person": "StudySubject",
        "acting": "render_true_clips",
        "heldout_actions": "magicid.laboratory._compat:heldout_actions",
    },
    "magicid.laboratory.repositories": {
        "Start": "magicid.laboratory.training:Start",
        "sft_method": "magicid.laboratory._compat:sft_method",
    },
    "magicid.laboratory.rows": {"Asked": "EvaluationClip"},
    "magicid.laboratory.study": {
        "STEERED": "magicid.laboratory._study_folder:STEERED",
        "TRUE_SEED": "magicid.laboratory._sft_stage:TRUE_SEED",
    },
    "magicid.laboratory.together": {"Asked": "ClipRequest", "asked": "plan_clips"},
    "magicid.method.retention": {"FULLY_GUIDED_MOTION": "magicid.compat._training:FULLY_GUIDED_MOTION"},
    "magicid.method.selection": {
        "LOOKED_AT": "magicid.recipe.training:FACE_LOSS_FRAMES",
        "USED": "magicid.recipe.clips:USED",
        "needs_base": "magicid.recipe.needed:needs_base",
    },
    "magicid.models.backbones.denoising": {"ForwardPass.of": "ForwardPass.from_clips"},
    "magicid.models.backbones.faster": {
        "set_attention": "magicid.compat._training:set_attention",
        "store_in_8_bits": "magicid.compat._training:store_in_8_bits",
    },
    "magicid.models.backbones.people": {
        "Apart": "TokenAssignment",
        "People.look": "People.locate",
        "attending": "separate_attention",
        "averaged": "scale_for_average",
    },
    "magicid.models.backbones.pipeline": {
        "HunyuanBackbone": "PipelineBackbone",
        "WanBackbone": "PipelineBackbone",
        "part_dtypes": "magicid.models.backbones.loading:part_dtypes",
    },
    "magicid.models.download.fetch": {
        "Need": "DownloadSize",
        "is_whole": "magicid.compat._models:is_whole",
        "need": "remaining_download",
        "size": "magicid.compat._models:size",
    },
    "magicid.models.download.hub": {"lacking": "missing_bytes", "look": "list_model_files"},
    "magicid.models.download.packs": {"sha256": "magicid.storage.hashes:sha256_file"},
    "magicid.models.download.sources": {"repository": "hub_id"},
    "magicid.models.inspection.files": {"Files.told": "Files.display_name", "broken": "damaged_model_error"},
    "magicid.models.locations": {
        "NO_FOLDER": "magicid.operations.planning.needed_models:NO_FOLDER",
        "model_folders": "magicid.operations.planning.needed_models:model_folders",
        "model_locations": "magicid.operations.planning.needed_models:model_locations",
        "optional_locations": "magicid.operations.planning.needed_models:optional_locations",
    },
    "magicid.models.out_of_memory": {"explained": "explain_out_of_memory"},
    "magicid.models.prepared": {
        "hashes": "magicid.compat._prepared:hashes",
        "weights_folder": "magicid.compat._prepared:weights_folder",
    },
    "magicid.operations.deletion.paths": {"AT_ONCE": "magicid.utils._threads:AT_ONCE"},
    "magicid.operations.deletion.search": {"named": "refers_to_person"},
    "magicid.operations.deletion.sweep": {
        "AT_ONCE": "magicid.utils._threads:AT_ONCE",
        "HEX": "magicid.operations.deletion.search:HEX",
        "PERSONAL": "magicid.runs.layout:PERSONAL_FOLDERS",
        "TOMBSTONES": "magicid.runs.tombstones:TOMBSTONES",
        "erased": "magicid.runs.tombstones:deleted_id_hashes",
        "files": "magicid.operations.deletion.search:files",
        "mentions": "magicid.operations.deletion.search:mentions",
        "named": "magicid.operations.deletion.search:refers_to_person",
        "names_in_path": "magicid.operations.deletion.search:names_in_path",
        "row_of": "magicid.operations.deletion.search:row_of",
        "tombstone": "magicid.runs.tombstones:id_hash",
    },
    "magicid.operations.deletion.tables": {"rewriting": "hold_rewrite_lock"},
    "magicid.operations.deletion.traces": {"AT_ONCE": "magicid.utils._threads:AT_ONCE"},
    "magicid.operations.planning.cards": {"called": "match_device_name"},
    "magicid.operations.planning.costs": {"sizes": "magicid.operations.planning.sizes:sizes"},
    "magicid.operations.planning.downloads": {"Wanted": "ModelToFetch", "wanted": "list_recipe_models"},
    "magicid.operations.planning._memory": {
        "parameter_count": "magicid.operations.planning.sizes:parameter_count",
        "parameters": "magicid.operations.planning.sizes:parameters",
    },
    "magicid.people.contact_sheet": {"Looked": "CheckedPerson", "look": "check_people"},
    "magicid.people.images.faces": {
        "one_face": "find_main_face",
        "turned": "detect_rotation",
        "unlike": "find_outliers",
    },
    "magicid.people.lists.columns": {
        "Columns.tell": "Columns.log_ignored",
        "is_header": "magicid.compat._lists:is_header",
    },
    "magicid.people.lists.consent": {"check_consent": "magicid.people.privacy.permission:check_consent"},
    "magicid.people.lists.limits": {"SPLIT": "_SPLIT", "check_lines": "magicid.compat._lists:check_lines"},
    "magicid.people.lists.looks": {"Look": "SheetFormatting", "look": "read_formatting"},
    "magicid.people.lists.photo_paths": {"alike": "path_comparison_key", "listed": "parse_list_literal"},
    "magicid.people.lists.rows": {"LONGEST_CAPTION": "LONGEST_TEXT", "RowError": "magicid.errors:ManifestError"},
    "magicid.people.lists.tables": {"ENDINGS": "_ENDINGS"},
    "magicid.people.lists.text": {"decode": "magicid.compat._lists:decode"},
    "magicid.people.privacy.permission": {"Refusals.said": "Refusals.denial_reason", "told": "format_denial_reason"},
    "magicid.recipe.needed": {
        "USED": "magicid.recipe.clips:USED",
        "rewarded": "magicid.rewards.registry:clip_kinds_by_reward",
    },
    "magicid.rewards.likeness": {"Look": "FaceSample", "look": "sample_faces"},
    "magicid.rewards.matching": {"discounted": "scale_by_coverage"},
    "magicid.rewards.registry": {"rewarded": "clip_kinds_by_reward"},
    "magicid.runs.lock": {"rewriting": "hold_rewrite_lock"},
    "magicid.runs.tombstones": {
        "erased": "deleted_id_hashes",
        "memory": "read",
        "remember": "update",
        "tombstone": "id_hash",
    },
    "magicid.schema": {"Made": "ClipSummary"},
    "magicid.storage": {"T": "magicid.storage.connection:T", "told": "wrap_storage_errors"},
    "magicid.training": {"FACE_PIXELS": "magicid.rewards:FACE_PIXELS"},
    "magicid.training.engine": {
        "Engine.discard": "Engine.zero_grad",
        "Engine.from_first": "Engine.broadcast_object",
        "Engine.frozen": "Engine.frozen_adapter",
        "Engine.gather": "Engine.all_gather_object",
        "Engine.gradients": "Engine.compute_gradients",
        "Engine.use": "Engine.activate_adapter",
        "create_engine": "magicid.training.engines:create_engine",
    },
    "magicid.training.hpo": {
        "FOLLOWED": "magicid.compat.hpo:FOLLOWED",
        "LOGGED": "magicid.training.losses.preference:LOGGED",
        "PairBatch": "magicid.training.losses.preference:PairBatch",
        "load_batch": "magicid.training.losses.preference:load_batch",
        "pair_gradients": "magicid.training.losses.preference:accumulate_pair_gradients",
        "reference_errors": "magicid.training.losses.preference:reference_errors",
        "train_hpo": "magicid.compat.hpo:train_hpo",
    },
    "magicid.training.loop": {
        "Progress.after_step": "Progress.log_and_checkpoint",
        "Progress.agree": "Progress.all_reduce_metrics",
        "Progress.begin": "Progress.start_or_resume",
        "Progress.micro_batches": "magicid.compat._training:micro_batches",
        "Progress.shares": "Progress.local_micro_batches",
        "Progress.together": "Progress.run_on_all_ranks",
        "noise_levels": "hashed_noise_settings",
    },
    "magicid.training.losses.clip_loss": {"ClipLosses.applicable": "ClipLosses.select_applicable"},
    "magicid.training.losses.face_identity": {"noise_with_faces": "magicid.training.losses.face_loss:noise_with_faces"},
    "magicid.training.losses.preference": {
        "PairBatch.apart": "PairBatch.shapes_differ",
        "PreferenceLoss.error_level": "PreferenceLoss.mean_reference_error",
        "pair_gradients": "accumulate_pair_gradients",
    },
    "magicid.training.pairs": {
        "FRAMES_PER_LATENT": "VideoModel.frame_step",
        "by_shape": "group_by_shape",
        "draws": "sample_batch_noise",
    },
    "magicid.training.sft": {"FRAMES_PER_LATENT": "VideoModel.frame_step"},
    "magicid.utils.terminal": {"told_plainly": "exits_on_error"},
    "magicid.video_models.external": {"ALLOWED_VARIABLE": "VIDEO_MODELS.variable"},
    "magicid.videos.moderation.interface": {"ModerationUnavailable": "magicid.errors:ModerationUnavailable"},
    "magicid.world.build": {
        "ChecksumError": "magicid.compat._world:ChecksumError",
        "verify_checksums": "magicid.compat._world:verify_checksums",
    },
    "magicid.world.people": {"Looks.rows": "magicid.compat._world:select_looks"},
    "magicid.world.pose": {"to_input": "magicid.compat._world:to_input"},
    "magicid.world.text_encoders": {
        "TextEncoders.save": "magicid.compat._world:save_text_encoders",
        "sample_caption": "magicid.compat._world:sample_caption",
    },
    "magicid.world.training.face_pool": {"FacePictures.groups": "magicid.compat._world:picture_groups"},
    "magicid.world.training.loop": {"Ema": "magicid.compat._world_training:Ema"},
    "magicid.world.training.motion": {"export": "_export"},
    "magicid.world.training.vae": {
        "refine": "magicid.compat._world_training:refine",
        "to_video": "magicid.compat._world:to_video",
    },
    "magicid.world.training.video": {"export_checkpoint": "magicid.compat._world_training:export_checkpoint"},
}
"""For each module: its old names, each with the current name in that module, or with `module:name` in another one."""


class OldSignature(NamedTuple):
    """An earlier signature of a function that still has its name.

    Attributes:
        wrapper: The path of a function with that signature. It gets the calls that do not fit the current one.
        parameter: If an old positional call can fit both, the current parameter whose value distinguishes them.
        is_old: Returns whether that value belongs to an old call.
    """

    wrapper: str
    parameter: str = ""
    is_old: Callable[[Any], bool] = bool


def _has_type(*class_names: str) -> Callable[[Any], bool]:
    """Return a test like `isinstance` that compares the classes' names, so that they need not be imported."""
    return lambda value: any(base.__name__ in class_names for base in type(value).__mro__)


def _has_items(class_name: str) -> Callable[[Any], bool]:
    """Return a test for a sequence whose first item has the named class."""
    return lambda value: isinstance(value, Sequence) and len(value) > 0 and _has_type(class_name)(value[0])


OLD_SIGNATURES = {
    "magicid.cli.evaluation": {"register": OldSignature("magicid.cli._compat:register_evaluation")},
    "magicid.cli.study": {"register": OldSignature("magicid.cli._compat:register_study")},
    "magicid.evaluation.figures": {
        "by_setting": OldSignature("magicid.compat._figures:by_setting", "lines", _has_items("MetricRow")),
        "identity_against_motion": OldSignature("magicid.compat._figures:identity_against_motion"),
    },
    "magicid.evaluation.report.build": {
        "PersonView.__init__": OldSignature("magicid.compat._report:init_person_view", "prompts", _has_type("list")),
        "RowView.__init__": OldSignature("magicid.compat._report:init_row_view"),
    },
    "magicid.evaluation.report.comparison": {
        "shown": OldSignature("magicid.compat._report:shown", "table", _has_items("PersonEstimate"))
    },
    "magicid.evaluation.report.reading": {
        "Contents.__init__": OldSignature("magicid.compat._report:init_contents", "by_prompt", _has_type("str"))
    },
    "magicid.evaluation.table": {
        "render": OldSignature("magicid.compat._estimates:render", "rows", _has_items("PersonEstimate"))
    },
    "magicid.laboratory.methods": {
        "Plan.__init__": OldSignature("magicid.laboratory._compat:init_plan", "steered", _has_type("tuple"))
    },
    "magicid.laboratory.repositories": {"captions_of": OldSignature("magicid.laboratory._compat:captions_of")},
    "magicid.models.download.fetch": {
        "from_hub": OldSignature("magicid.compat._models:from_hub", "licence", _has_type("Path"))
    },
    "magicid.models.download.sources": {
        "Source.__init__": OldSignature("magicid.compat._models:init_source", "faces", _has_type("str"))
    },
    "magicid.models.prepared": {
        "current_manifest": OldSignature("magicid.compat._prepared:current_manifest", "contents", _has_type("Files")),
        "load_part": OldSignature("magicid.compat._prepared:load_part", "contents", _has_type("Path")),
        "model_files": OldSignature("magicid.compat._prepared:model_files", "contents", _has_type("Files")),
        "part_class": OldSignature("magicid.compat._prepared:part_class", "contents", _has_type("Files")),
    },
    "magicid.people.lists._sidecars": {
        "captions": OldSignature("magicid.compat._lists:captions"),
        "metadata": OldSignature("magicid.compat._lists:metadata"),
    },
    "magicid.people.lists.text": {
        "open_text": OldSignature("magicid.compat._lists:open_text", "data", lambda data: hasattr(data, "seek"))
    },
    "magicid.people.lists.workbooks": {
        "read_sheet": OldSignature("magicid.compat._lists:read_sheet", "columns", _has_type("str"))
    },
    "magicid.video_models": {
        "check_folder": OldSignature(
            "magicid.compat._models:check_folder", "kind", lambda kind: kind in ("HunyuanVideoPipeline", "WanPipeline")
        )
    },
    "magicid.world.training.video": {
        "measure": OldSignature("magicid.compat._world_training:measure", "clips", _has_type("Path", "NoneType"))
    },
}
"""For each module: the functions and constructors that also accept the arguments of an earlier release."""
