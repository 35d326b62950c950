"""Push adapters to the Hugging Face Hub or to a folder on any storage, and pull them into a run.

Each push is recorded next to the adapter, so that a denial or a deletion can list the copies that remain.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from dataclasses import fields
from typing import Any

from magicid import adapters, storage, video_models
from magicid.adapters import MANIFEST_NAME, PUSHED_NAME, WEIGHTS_NAME, AdapterManifest, AdapterRef, _rejected_imports
from magicid.adapters._sampling_advice import describe_sampling
from magicid.errors import AdapterError
from magicid.models.download import hub, sources
from magicid.models.fingerprint import is_same_model
from magicid.people.privacy import permission
from magicid.runs.directory import Run, identity_uri
from magicid.utils import markdown

CARD_NAME = "README.md"
HUB = "hf://"
RELEASE_NOTES = {  # These follow the version's name in the model card and in the commands' warnings.
    adapters.PREVIEW: "is a preview: it was published after SFT, before HPO, and resembles the person less",
    adapters.HELD: "is a held version: it validated worse than the version that was served at the time",
    adapters.PILOT: "is a variant from a pilot: it was not validated against the served version",
}
FIGURES = ("face_sim", "dynamic_magnitude", "prompt_score")
_log = logging.getLogger(__name__)


def push(run: str, adapter: str, to: str, *, public: bool = False) -> AdapterRef:
    """Copy an adapter, its manifest and a model card to a Hub repository or a folder.

    Args:
        adapter: `IDENTITY` for the version that the endpoint serves, `IDENTITY@VERSION` or `IDENTITY@ALIAS`.
        to: `hf://OWNER/NAME`, which is created if necessary, or a folder on any fsspec URL.
        public: Whether to create a new Hub repository as public, and to allow a push to an existing public one.

    Raises:
        AdapterError: The adapter does not exist or is damaged.
        IdentityError: The person was deleted or has no consent.
        BackboneError, StorageError: The upload failed.
    """
    ref = adapters.resolve_usable_version(run, adapter)
    manifest, weights, _ = adapters.read_verified(ref.location)
    permission.check(run, ref.identity_id, str(manifest.get("consent") or ""))
    if not manifest.get("class_word") and Run(run).has(identity_uri(ref.identity_id)):
        manifest["class_word"] = Run(run).identity(ref.identity_id).class_word
    files = {
        WEIGHTS_NAME: weights,
        CARD_NAME: card(run, ref, manifest, to).encode(),
        # written last, to mark the copy as complete
        MANIFEST_NAME: json.dumps(manifest, indent=2, sort_keys=True).encode(),
    }
    # Record the destination first, because the copy may be interrupted.
    pushed_file = storage.join(ref.location, PUSHED_NAME)
    destinations = storage.read_json(pushed_file) if storage.exists(pushed_file) else []
    storage.write_json(pushed_file, sorted({*destinations, storage.public_name(to)}))
    if to.startswith(HUB):
        hub.upload(to.removeprefix(HUB), files, public=public)
    else:
        for name, data in files.items():
            storage.write_bytes(storage.join(to, name), data, sha256=manifest["sha256"] if name == WEIGHTS_NAME else "")
    return ref


def pull(source: str, run: str, *, name: str = "", owner: str = "", require_same_base: bool = False) -> AdapterRef:
    """Download an adapter that `push` copied to the Hugging Face Hub or to a folder, and publish it in a run.

    Args:
        source: `hf://OWNER/NAME`, or a folder on any fsspec URL.
        name: The identity id in this run. If empty, the original id is kept.
        owner: The tenant that owns the adapter in this run. If empty, the original owner is kept.
        require_same_base: Whether an adapter of another base model than the run's raises AdapterError. Otherwise it
            is published with a warning.

    Raises:
        AdapterError: The source is damaged or is not a magicid adapter, or the name belongs to another owner or to a
            person who withdrew consent or was deleted.
        BackboneError, StorageError: The download failed.
    """

    def read(file: str) -> bytes:
        if source.startswith(HUB):
            return hub.read(source.removeprefix(HUB), file)
        return storage.read_bytes(storage.join(source, file))

    display_name = storage.public_name(source)
    stored = adapters.parse_manifest(read(MANIFEST_NAME), source)
    weights = read(WEIGHTS_NAME)
    sha256 = storage.sha256_bytes(weights)
    if sha256 != stored["sha256"]:
        raise AdapterError(f"{display_name} is truncated, or mixes the files of two adapters", "push it again")
    adapters.parse_weights(weights, display_name)
    name = name or str(stored.get("identity_id", ""))
    owner = owner or str(stored.get("owner", ""))
    field_names = {field.name for field in fields(AdapterManifest)}
    values = {key: value for key, value in stored.items() if key in field_names}
    values["owner"] = owner
    try:
        manifest = AdapterManifest(**values)
    except TypeError as error:
        raise AdapterError(f"{display_name}: {MANIFEST_NAME} lacks required keys", "push it again") from error
    original_id = str(stored.get("identity_id") or name)  # a new name must not get around the person's withdrawal
    if denial := permission.read(run, only=[original_id]).why(original_id):
        raise AdapterError(denial.problem, denial.action)
    name = adapters.check_import_allowed(run, name, owner, manifest.consent)
    _rejected_imports.check(run, name, sha256, original_id=original_id)
    base = Run(run).stored_base_sha256()
    if base and not is_same_model(manifest.base_sha256, base):
        mismatch = AdapterError(
            f"{storage.public_name(run)} cannot serve {display_name}: the adapter's base model is "
            f"{manifest.base_sha256[:12]}, but the run's is {base[:12]}",
            "pull it into the run of its own video model, or train the person in this run",
        )
        if require_same_base:
            raise mismatch
        _log.warning("%s", mismatch)
    return adapters.publish(run, name, weights, manifest, sha256=sha256)


def card(run: str, ref: AdapterRef, manifest: Mapping[str, Any], to: str) -> str:
    """Render the model card with the adapter's purpose, usage, consent reference and metrics."""
    recipe = Run(run).recipe() if Run(run).has("recipe.toml") else None
    source = sources.find(recipe.backbone.path) if recipe else None
    base = f"base_model: {source.repository}\n" if source and source.repository else ""
    lines = [f"---\n{base}library_name: diffusers\npipeline_tag: text-to-video\ntags: [lora, magicid]\n---\n"]
    lines.append(f"# {ref.identity_id}\n\nA personal adapter of one video model, trained by magicid. Prompts call the ")
    lines.append(f"person `a {_code_span_text(manifest.get('class_word') or 'person')}`.\n\n")
    if note := RELEASE_NOTES.get(adapters.release_of(manifest)):
        lines.append(f"**Version {ref.version} {note}.**\n\n")
    if recipe:
        pipeline = video_models.get(recipe.backbone.kind).pipeline
        base_location = source.repository if source else "FOLDER"
        lines.append(
            f"    from diffusers import {pipeline}\n    pipe = {pipeline}.from_pretrained({base_location!r})\n"
        )
        adapter_location = storage.public_name(to).removeprefix(HUB)
        experts = video_models.get(recipe.backbone.kind).experts
        if _has_lora_loader(pipeline):  # It loads only the first transformer's tensors.
            lines.append(f"    pipe.load_lora_weights({adapter_location!r})\n")
            experts = experts[1:]
        for expert in experts:
            options = f"weight_name={WEIGHTS_NAME!r}, prefix={expert!r}"
            lines.append(f"    pipe.{expert}.load_lora_adapter({adapter_location!r}, {options})\n")
        lines.append("\nTo get the run's videos, sample as follows:\n\n")
        lines += [f"    {line}\n" for line in describe_sampling(recipe, "peft")]
        lines.append("\n")
    facts = {"consent": manifest.get("consent") or "not specified", "version": ref.version}
    facts |= {"base model's SHA-256": manifest["base_sha256"], "rank": manifest["rank"]}
    lines.append(
        markdown.table(["", ""], [[name, f"`{_code_span_text(fact)}`"] for name, fact in facts.items()], left=2)
    )
    metrics = manifest.get("metrics") or {}
    rows = [
        [name, *(f"{metrics.get(f'{name}{end}', 0):.3g}" for end in ("", "_low", "_high")), f"{metrics[f'{name}_n']:g}"]
        for name in FIGURES
        if metrics.get(f"{name}_n")
    ]
    if rows:
        lines.append("\n" + markdown.table(["on held-out prompts", "mean", "95 % from", "to", "clips"], rows))
    return "".join(lines)


def _has_lora_loader(pipeline: str) -> bool:
    """Return whether a diffusers pipeline class has `load_lora_weights`, which new models often lack."""
    import diffusers

    return hasattr(getattr(diffusers, pipeline, None), "load_lora_weights")


def _code_span_text(text: object) -> str:
    """Make user-supplied text safe for a one-line Markdown code span."""
    return " ".join(str(text).replace("`", "'").replace("|", "/").split())
