"""Checks that a model folder has all the files needed to load it for a given recipe key, such as `rewards.motion`."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from magicid import storage, video_models
from magicid.errors import BackboneError
from magicid.models.inspection.choice import CLIP_NETWORKS, clip_file, onnx_folder, raft_file
from magicid.models.inspection.files import UPLOADING, USE_DIFFUSERS_LAYOUT, WEIGHT_SUFFIXES, Files, damaged_model_error
from magicid.recipe.clips import EXTRA_MODELS

_TOKENIZERS = (
    ("tokenizer.json",),
    ("vocab.json", "merges.txt"),
    ("spiece.model",),
    ("tokenizer.model",),
)
_WITH_LANDMARKS = (9, 15)  # The output counts of SCRFD detectors that also predict five landmarks.


def check_model(key: str, location: str | Path, kind: str = "") -> None:
    """Check that a model folder is complete, undamaged and of the type that the recipe key `key` needs.

    Args:
        key: The recipe key, such as `rewards.motion` or `backbone.path`.
        location: The folder's local path or object-store URL.
        kind: The video model's architecture, from `backbone.kind`. Only `backbone.path` and `fast.lora` use it.

    Raises:
        BackboneError: A file is missing or damaged, or the folder has the wrong model type or layout.
        StorageError: The object store is unavailable.
    """
    try:
        files = Files.at(location)
        if UPLOADING in files.sizes:
            raise damaged_model_error(f"the upload of {files.display_name()} did not finish")
        if key == "backbone.path":
            _check_pipeline(files, kind)
            return
        if key == "fast.lora":
            distillation_files(files, kind)
            return
        if key.startswith(EXTRA_MODELS):
            _check_any_model(files)
            return
        part = key.rpartition(".")[2]
        if part in _CONFIG_CHECKS and "config.json" in files.sizes:
            check_configuration(key, files.json("config.json"), files.display_name())
        _FILE_CHECKS[part](files)
    except OSError as error:
        raise BackboneError(
            f"cannot read {storage.public_name(location)}: {error}", "correct the permissions, or use another folder"
        ) from error


def configuration_of(key: str) -> str:
    """Return the name of the configuration file that identifies the model type for a recipe key."""
    return "model_index.json" if key == "backbone.path" else "config.json"


def check_configuration(key: str, found: Mapping[str, Any], told: str, kind: str = "") -> None:
    """Check from its configuration alone that a model has the type that a recipe key needs.

    Args:
        found: The content of the model's config.json (model_index.json for a video model), or {} if it is missing.
        told: The model's location, for error messages.
        kind: The video model's architecture, from the recipe's `backbone.kind`.

    Raises:
        BackboneError: The model has another type or layout.
    """
    if key == "backbone.path":
        if not found:
            raise _layout_error(told)
        video_models.check_index(found, kind, told)
        return
    if key.startswith(EXTRA_MODELS):  # Only the reward knows its model's type.
        return
    matches, description = _CONFIG_CHECKS.get(
        key.rpartition(".")[2], (lambda _: False, "a model in a format that this recipe key does not support")
    )
    if not matches(found):
        raise BackboneError(f"{told} holds {description}", f"name another model, as in --{key}=FOLDER")


def is_whole(key: str, location: str | Path, kind: str = "") -> bool:
    """Return whether a model folder is complete, undamaged and of the type that the recipe key `key` needs.

    Args:
        kind: The video model's architecture, from `backbone.kind`. Only `backbone.path` and `fast.lora` use it.

    Raises:
        StorageError: The object store is unavailable.
    """
    try:
        check_model(key, location, kind)
    except BackboneError:
        return False
    return True


def check_raft_file(file: Path) -> None:
    """Check that a file is a RAFT checkpoint. Raises BackboneError if it is not."""
    if not file.is_file():
        raise BackboneError(f"there is no file {file}", "put the RAFT authors' checkpoint raft-things.pth at that path")
    _check_raft_weights(Files(str(file.parent), {file.name: file.stat().st_size}), file.name)


def distillation_files(files: Files, kind: str) -> list[str]:
    """Return the names of a distillation LoRA's files in its folder: one per expert, the high-noise expert's first.

    Raises:
        BackboneError: The folder holds too few or too many files for the video model `kind`, or a file is damaged.
    """
    model = video_models.get(kind)
    names = sorted(name for name in files.sizes if name.endswith(".safetensors"))
    if len(names) < len(model.experts):
        found = "only one" if names else "no"
        raise damaged_model_error(
            f"{files.display_name()} holds {found} safetensors file; {model.title} needs {len(model.experts)}"
        )
    if len(names) > len(model.experts):
        raise BackboneError(
            f"{files.display_name()} holds {len(names)} safetensors files; {model.title} needs {len(model.experts)}",
            "keep each distillation LoRA in a folder of its own",
        )
    if len(names) == 2:
        high, low = ([name for name in names if word in name.rpartition("/")[2].lower()] for word in ("high", "low"))
        if len(high) != 1 or not set(low) - set(high):
            raise BackboneError(
                f"the file names in {files.display_name()} do not say which expert each file is for",
                "put `high` into the name of the high-noise expert's file, and `low` into the other",
            )
        names.sort(key=lambda name: name not in high)
    for name in names:
        files.tensors(name)
    return names


def weights(files: Files, stem: str) -> None:
    """Check that a model folder has config.json and complete safetensors weights, and raise BackboneError otherwise.

    The weights may be the single file `{stem}.safetensors`, or shards listed in `{stem}.safetensors.index.json`.
    """
    files.json("config.json")
    single_file = f"{stem}.safetensors"
    index = f"{stem}.safetensors.index.json"
    if single_file in files.sizes:
        files.tensors(single_file)
        return
    shards = [name for name in files.sizes if name.endswith(".safetensors")]
    if index in files.sizes:
        shards = sorted(set(files.json(index).get("weight_map", {}).values()))
        missing = [name for name in shards if name not in files.sizes]
        if missing:
            raise damaged_model_error(
                f"{files.display_name(missing[0])} is missing (the model lacks {len(missing)} of {len(shards)} shards)"
            )
    for name in shards:
        files.tensors(name)
    if index not in files.sizes or not shards:
        raise damaged_model_error(
            f"{files.display_name('config.json')} has no weights beside it: neither {single_file} nor {index}"
        )


def _layout_error(location: str) -> BackboneError:
    return BackboneError(
        f"{location} holds no model_index.json, so it is not in the diffusers layout", USE_DIFFUSERS_LAYOUT
    )


def _check_pipeline(files: Files, kind: str) -> None:
    if not files.sizes:
        raise damaged_model_error(f"{files.display_name()} is empty")
    # An interrupted download can also lack the index, but its weights are in the diffusers subfolders.
    weight_files = [name for name in files.sizes if name.endswith(WEIGHT_SUFFIXES)]
    diffusers_parts = (*video_models.get(kind).experts, "vae", *video_models.get(kind).text_parts)
    if "model_index.json" not in files.sizes and any(
        name.rpartition("/")[0] not in diffusers_parts for name in weight_files
    ):
        raise _layout_error(files.display_name())
    video_models.check_index(files.json("model_index.json"), kind, files.display_name())
    model = video_models.get(kind)
    for part in (*model.experts, "vae"):
        weights(files.part(part), "diffusion_pytorch_model")
    for part in model.text_parts:
        if part.startswith("tokenizer"):
            _check_tokenizer(files.part(part))
        else:
            weights(files.part(part), "model")
    files.json("scheduler/scheduler_config.json")


def _check_tokenizer(files: Files) -> None:
    tokenizer_files = next((names for names in _TOKENIZERS if all(name in files.sizes for name in names)), None)
    if tokenizer_files is None:
        config = files.json("tokenizer_config.json") if "tokenizer_config.json" in files.sizes else {}
        if config.get("tokenizer_class") == "ByT5Tokenizer":  # It reads bytes, so it has no vocabulary.
            return
        raise damaged_model_error(f"{files.display_name()} holds no tokenizer")
    for name in tokenizer_files:
        with files.open(name) as stream:
            start = stream.read(1)
        if not start or (name.endswith(".json") and start not in b"{ \n\r\t"):
            raise damaged_model_error(f"{files.display_name(name)} is damaged")


def _check_processor(files: Files) -> None:
    _check_tokenizer(files)
    if not {"preprocessor_config.json", "processor_config.json"} & files.sizes.keys():
        raise damaged_model_error(f"{files.display_name('preprocessor_config.json')} is missing")


def _check_face_models(files: Files) -> None:
    inner = onnx_folder(files.sizes)
    part = files.part(inner) if inner else files
    onnx_files = [name for name in part.sizes if name.endswith(".onnx") and "/" not in name]
    kinds = [_classify_face_model(part, name) for name in onnx_files]
    if not part.remote or not onnx_files:
        for kind, description in (("detector", "SCRFD face detector"), ("recogniser", "ArcFace face recogniser")):
            if kind not in kinds:
                raise damaged_model_error(f"{part.display_name()} holds no {description} in ONNX format")


def _classify_face_model(files: Files, name: str) -> str:
    """Classify an ONNX file by its inputs and outputs, in the same way as insightface.

    The result is "detector", "detector without landmarks", "recogniser" or "other". It is "" for a remote file, which
    is not inspected.
    """
    import onnx
    from google.protobuf.message import DecodeError

    with files.open(name) as stream:
        if files.remote:
            return ""  # Classifying a remote file would download all of it.
        try:
            graph = onnx.load_model(stream, load_external_data=False).graph
        except DecodeError as error:
            raise damaged_model_error(f"{files.display_name(name)} is not an ONNX model, or it is truncated") from error
    shape = [side.dim_value for side in graph.input[0].type.tensor_type.shape.dim] if graph.input else []
    side = shape[2] if len(shape) == 4 and shape[2] == shape[3] else 0
    if len(graph.output) >= 5:
        return "detector" if len(graph.output) in _WITH_LANDMARKS else "detector without landmarks"
    return "recogniser" if side >= 112 and side % 16 == 0 and side != 192 else "other"


def _check_raft_folder(files: Files) -> None:
    name = raft_file(files.sizes)
    if name is None:
        raise damaged_model_error(
            f"{files.display_name()} holds neither model.safetensors nor exactly one RAFT .pth file"
        )
    _check_raft_weights(files, name)


def _check_raft_weights(files: Files, name: str) -> None:
    safe = name.endswith(".safetensors")
    names = " ".join(files.tensors(name)).encode() if safe else files.pickled(name)[1]
    if b"update_block." not in names:
        raise damaged_model_error(f"{files.display_name(name)} holds weights that are not RAFT's")


def _check_vision_language_model(files: Files) -> None:
    weights(files, "model")
    _check_processor(files)
    templates = [name for name in ("chat_template.jinja", "chat_template.json") if name in files.sizes]
    if not templates and "chat_template" not in files.json("tokenizer_config.json"):
        raise damaged_model_error(f"{files.display_name('chat_template.json')} is missing")
    with files.open((templates or ["tokenizer_config.json"])[0]) as stream:
        template = stream.read()
    if b"image" not in template and b"video" not in template:
        raise damaged_model_error(f"{files.display_name()} has a chat template without image or video inputs")


def _check_clip(files: Files) -> None:
    files.json("config.json")
    if (name := clip_file(files.sizes)) == "pytorch_model.bin":
        files.pickled(name)
    else:
        weights(files, "model")
    _check_processor(files)


def _check_segmenter(files: Files) -> None:
    weights(files, "model")
    files.json("preprocessor_config.json")


def _check_i3d(files: Files) -> None:
    scripts = [name for name in files.sizes if name.endswith(".pt") and "/" not in name]
    if len(scripts) != 1 or not files.pickled(scripts[0])[0]:
        raise BackboneError(
            f"{files.display_name()} does not hold exactly one I3D TorchScript file",
            "put i3d_torchscript.pt into that folder",
        )


def _check_language_model(files: Files) -> None:
    weights(files, "model")
    _check_tokenizer(files)


def _check_any_model(files: Files) -> None:
    if not files.sizes:
        raise damaged_model_error(f"{files.display_name()} has no files")
    for name in files.sizes:
        if name.endswith(".safetensors"):
            files.tensors(name)


def _check_world_network(files: Files) -> None:
    files.tensors("model.safetensors")


def _has_architecture(config: Mapping[str, Any], pattern: str) -> bool:
    """Return whether any of the `architectures` in a model's configuration matches the regex `pattern`.

    A configuration that lists no architectures is treated as a causal language model.
    """
    return any(re.search(pattern, name) for name in config.get("architectures") or ["ForCausalLM"])


_CONFIG_CHECKS: dict[str, tuple[Callable[[Mapping[str, Any]], bool], str]] = {
    "motion": (lambda config: "model_type" not in config, "weights that are not RAFT's"),
    "semantics": (
        lambda config: (
            "vision_config" in config and _has_architecture(config, "ConditionalGeneration|CausalLM|Text2Text")
        ),
        "a model that is not a generative vision-language model",
    ),
    "segmenter": (lambda config: config.get("model_type") in ("sam2", "sam2_video"), "a model that is not SAM 2"),
    "pose": (lambda config: config.get("architecture") == "head_pose", "a network that is not a head pose regressor"),
    "traits": (lambda config: config.get("architecture") == "visible_traits", "a network that reads no visible traits"),
    "clip": (lambda config: config.get("model_type") in CLIP_NETWORKS, "a model that is neither CLIP nor SigLIP"),
    "classifier": (
        lambda config: config.get("architecture") == "action_place_3d",
        "a network that is not an action and place classifier",
    ),
    "model": (
        lambda config: (
            not config.get("is_encoder_decoder")
            and _has_architecture(config, "CausalLM|LMHeadModel|ConditionalGeneration|^Gemma")
        ),
        "a model that is not a causal language model",
    ),
}
"""Maps the last part of a recipe key, such as `motion`, to a test of the model's config.json and an error text.

The error text describes a model that fails the test.
"""

_FILE_CHECKS: dict[str, Callable[[Files], None]] = {
    "identity": _check_face_models,
    "motion": _check_raft_folder,
    "semantics": _check_vision_language_model,
    "segmenter": _check_segmenter,
    "pose": _check_world_network,
    "traits": _check_world_network,
    "clip": _check_clip,
    "video": _check_i3d,
    "classifier": _check_world_network,
    "model": _check_language_model,
}
"""Maps the last part of a recipe key to the function that checks the folder's files."""
