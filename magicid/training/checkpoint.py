"""Stores training checkpoints, as one safetensors file per identity, stage and step.

A checkpoint can be resumed with any number of workers. It holds the LoRA and AdamW's moments in float32, but never the
base model. It also holds the step number, the cached errors of the frozen reference model, and hashes of the reference
LoRA, the settings and the pairs.

The last two checkpoints are kept. If the newest is truncated or corrupt, it is removed and the previous one is used.
"""

from __future__ import annotations

import json
import logging
from dataclasses import dataclass, field
from typing import Any

import safetensors.torch
import torch
from torch import Tensor

from magicid.errors import ReferenceMovedError, StorageError, TrainingError
from magicid.runs._training_inputs import is_outdated
from magicid.storage import join, list_files, public_name, read_bytes, remove, sha256_stream, write_bytes
from magicid.training.engine import AdamState
from magicid.training.lora import LoraState, state_sha256

_KEEP = 2
_META = "magicid"  # the only key of the file's metadata
# The `Checkpoint` fields that are stored unchanged in the metadata.
_METADATA_FIELDS = ("step", "reference_sha256", "settings_sha256", "seed", "history", "unlogged")
_log = logging.getLogger(__name__)

ReferenceErrors = dict[str, tuple[float, float]]  # "<pair id>/<draw>" -> (winner, loser)


@dataclass(frozen=True)
class Checkpoint:
    """The training state after `step` steps.

    Attributes:
        reference_sha256: hash of the frozen reference LoRA, or "" in SFT.
        settings_sha256: hash of the settings and data that determine the training. It must match on resume.
        reference_errors: the frozen reference model's cached float32 errors. Maps "<pair id>/<noise draw>" to the
            errors on the pair's winner and loser.
        history: the log rows so far.
        unlogged: the metrics of each step since the last log row.
    """

    step: int
    lora: LoraState
    adam: AdamState
    reference_sha256: str
    settings_sha256: str
    seed: int
    reference_errors: ReferenceErrors = field(default_factory=dict)
    history: list[dict[str, float]] = field(default_factory=list)
    unlogged: list[dict[str, float]] = field(default_factory=list)


@dataclass(frozen=True)
class CheckpointStore:
    """Reads and writes the checkpoints of one identity and stage in `folder`, which may be any fsspec URL.

    Attributes:
        saves_last_step: whether a training ends with a checkpoint. A caller that stores the result at once needs none.
        inputs: the revision from which the person's photos and settings date, or 0 if it is unknown. A checkpoint that
            records another one is removed.
    """

    folder: str
    stage: str
    saves_last_step: bool = True
    inputs: int = 0

    def save(self, checkpoint: Checkpoint) -> str:
        """Write a checkpoint atomically, delete all but the last two checkpoints, and return its location.

        The new file is read back only before an older one is deleted, because `load` also verifies its content.

        Raises:
            StorageError: the storage is unwritable or full, or the file reads back with different content.
        """
        location = join(self.folder, f"{self.stage}-{checkpoint.step:08d}.safetensors")
        digest = write_bytes(location, _to_bytes(checkpoint, self.inputs))
        outdated = self._files()[:-_KEEP]
        if outdated and sha256_stream(location) != digest:
            raise StorageError(
                f"{public_name(location)} differs from the data that was written", "check the storage, then run again"
            )
        for old in outdated:
            remove(old)
        return location

    def load(self) -> Checkpoint | None:
        """Return the newest intact checkpoint, or None if there is none.

        A corrupt checkpoint is removed, because `save` keeps the highest step numbers and would delete valid new
        checkpoints in its place. A checkpoint that cannot be read may still be intact, so it is kept and the previous
        one is used.

        Raises:
            StorageError: no checkpoint is usable and at least one could not be read, or a corrupt checkpoint could not
                be removed.
        """
        read_error: StorageError | None = None
        for location in reversed(self._files()):
            try:
                data = read_bytes(location)
            except StorageError as error:
                read_error = error
                _log.warning("%s; using the previous checkpoint", error.problem)
                continue
            try:
                if not is_outdated(json.loads(safetensors_metadata(data)[_META]).get("inputs", 0), self.inputs):
                    return _from_bytes(data)
                _log.warning("checkpoint %s comes from earlier photos or settings; removing it", public_name(location))
            except (ValueError, KeyError, TypeError, safetensors.SafetensorError) as error:
                name = public_name(location)
                _log.warning("checkpoint %s is corrupt (%s); removing it and using the previous one", name, error)
            remove(location)
        if read_error is not None:
            raise read_error  # Restarting would discard hours of training because of a temporary storage fault.
        return None

    def resume(self, reference_sha256: str, settings_sha256: str) -> Checkpoint | None:
        """Return the checkpoint to resume from, or None if there is none.

        This is the newest intact checkpoint. Its hashes of the frozen reference LoRA and of the settings must equal the
        arguments.

        Raises:
            ReferenceMovedError: the checkpoint was trained against a different reference.
            TrainingError: the checkpoint was trained with different settings or pairs.
        """
        checkpoint = self.load()
        if checkpoint is None:
            return None
        if checkpoint.reference_sha256 != reference_sha256:
            raise ReferenceMovedError(
                f"{public_name(self.folder)}: training started from reference {checkpoint.reference_sha256[:12]}, "
                f"but the SFT adapter is now {reference_sha256[:12]}",
                "restore that SFT adapter, or remove this folder to train again from the start",
            )
        if checkpoint.settings_sha256 != settings_sha256:
            raise TrainingError(
                f"{public_name(self.folder)}: the {self.stage} checkpoint was made with other settings or other pairs",
                "use the recipe of that run, or remove this folder to train again from the start",
            )
        return checkpoint

    def newest_step(self) -> int:
        """Return the highest step in the checkpoints' names, or 0. It reads no checkpoint. Raises StorageError."""
        steps = (location.removesuffix(".safetensors").rpartition("-")[2] for location in self._files())
        return max((int(step) for step in steps if step.isdecimal()), default=0)

    def _files(self) -> list[str]:
        return [f for f in list_files(self.folder, ".safetensors") if f.rsplit("/", 1)[-1].startswith(f"{self.stage}-")]


def _to_bytes(checkpoint: Checkpoint, inputs: int = 0) -> bytes:
    adam = checkpoint.adam
    parts = {"lora": checkpoint.lora, "exp_avg": adam.exp_avg, "exp_avg_sq": adam.exp_avg_sq}
    tensors = {f"{part}/{name}": t.contiguous() for part, state in parts.items() for name, t in state.items()}
    keys = sorted(checkpoint.reference_errors)
    tensors["reference_errors"] = torch.tensor([checkpoint.reference_errors[key] for key in keys]).view(-1, 2)
    meta = {name: getattr(checkpoint, name) for name in _METADATA_FIELDS}
    meta |= {"adam_step": adam.step, "reference_error_keys": keys, "content_sha256": state_sha256(tensors)}
    if inputs:
        meta["inputs"] = inputs
    return _serialize(tensors, {_META: json.dumps(meta, sort_keys=True)})


def _serialize(tensors: dict[str, Tensor], metadata: dict[str, str]) -> bytes:
    """Return a safetensors file of the tensors in float32.

    The library's own `save` holds the GIL for seconds on a large checkpoint, which would stop the training thread.
    """
    header: dict[str, Any] = {"__metadata__": metadata}
    contents = []
    offset = 0
    for name, tensor in tensors.items():
        content = tensor.detach().cpu().float().numpy().tobytes()
        header[name] = {"dtype": "F32", "shape": list(tensor.shape), "data_offsets": [offset, offset + len(content)]}
        contents.append(content)
        offset += len(content)
    encoded = json.dumps(header).encode()
    encoded += b" " * (-len(encoded) % 8)  # This aligns the tensors.
    return b"".join([len(encoded).to_bytes(8, "little"), encoded, *contents])


def _from_bytes(data: bytes) -> Checkpoint:
    tensors = safetensors.torch.load(data)
    meta = {"unlogged": [], **json.loads(safetensors_metadata(data)[_META])}  # Older checkpoints lack `unlogged`.
    if state_sha256(dict(sorted(tensors.items()))) != meta["content_sha256"]:
        raise ValueError("its content differs from its hash")

    def part(name: str) -> dict[str, Tensor]:
        return {key.split("/", 1)[1]: t for key, t in sorted(tensors.items()) if key.startswith(f"{name}/")}

    errors = tensors["reference_errors"].tolist()
    return Checkpoint(
        **{name: meta[name] for name in _METADATA_FIELDS},
        lora=part("lora"),
        adam=AdamState(meta["adam_step"], part("exp_avg"), part("exp_avg_sq")),
        reference_errors={key: (pair[0], pair[1]) for key, pair in zip(meta["reference_error_keys"], errors)},
    )


def safetensors_metadata(data: bytes) -> dict[str, Any]:
    """Return the metadata from the JSON header of a safetensors file. Raises ValueError if the header is invalid."""
    length = int.from_bytes(data[:8], "little")
    header = json.loads(data[8 : 8 + length])
    return dict(header.get("__metadata__", {}))
