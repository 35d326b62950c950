"""Loads published adapters for sampling, and prefetches those of the next video while the GPU works on another.

A prefetched adapter waits in host memory. It thus takes no GPU memory from the running video, and its hundreds of small
copies to the GPU do not queue behind that video's kernels.
"""

from __future__ import annotations

import posixpath
import threading
from concurrent.futures import Future

from torch import nn

from magicid import adapters
from magicid.adapters import VerifiedAdapter
from magicid.errors import AdapterError
from magicid.models.backbones.mixed_lora import LoraWeights
from magicid.runs._adapter_files import REPAIR_VERSION


def load_adapter(location: str, base_sha256: str, transformer: nn.Module) -> LoraWeights:
    """Load one published adapter for a transformer. Raises the errors of `AdapterLoader.load`."""
    return AdapterLoader(base_sha256, transformer).load(location)


class AdapterLoader:
    """Loads the published adapters of one transformer. It is thread-safe, and does not check anyone's consent."""

    def __init__(self, base_sha256: str, transformer: nn.Module) -> None:
        self._base_sha256 = base_sha256
        self._transformer = transformer
        self._prefetched: dict[str, Future[LoraWeights | None]] = {}  # None stands for a failed read.
        self._lock = threading.Lock()

    def load(self, location: str) -> LoraWeights:
        """Return the adapter at `.../<identity>/<version>` on the transformer's device. A running prefetch is awaited.

        Raises:
            AdapterError: A file is missing, truncated, corrupt or not safetensors. Or the adapter was trained for
                another base model, belongs to another identity or version, or does not fit the transformer.
            StorageError: The storage is unavailable.
        """
        prefetch = self._prefetched.get(location)
        lora = prefetch.result() if prefetch else None
        return (lora or self._read(location)).moved_to(self._transformer)

    def prefetch(self, location: str, verified: VerifiedAdapter | None = None) -> None:
        """Read an adapter into host memory, and keep it until `discard`. Errors are left for `load` to meet again.

        Args:
            verified: The adapter's files, if the caller has already read them for this base model.
        """
        with self._lock:
            if location in self._prefetched:
                return
            prefetch = self._prefetched[location] = Future()
        try:
            prefetch.set_result(self._read(location, verified))
        except Exception:
            prefetch.set_result(None)

    def discard(self, location: str) -> None:
        """Remove an adapter from host memory, if it was prefetched."""
        with self._lock:
            self._prefetched.pop(location, None)

    def prefetched(self) -> set[str]:
        """Return the locations for which a prefetch has started, and which were not discarded since."""
        with self._lock:
            return set(self._prefetched)

    def _read(self, location: str, verified: VerifiedAdapter | None = None) -> LoraWeights:
        manifest, _, tensors = verified or adapters.read_verified(location, self._base_sha256)
        folder, version = posixpath.split(location.rstrip("/"))
        if [posixpath.basename(folder), version] != [manifest.get("identity_id"), manifest.get("version")]:
            raise AdapterError(f"adapter {location} holds another identity's or version's files", REPAIR_VERSION)
        if not manifest["sha256"].startswith(version):
            raise AdapterError(f"adapter {location} is not the version that its folder names", REPAIR_VERSION)
        return LoraWeights.from_published(tensors, manifest["alpha"], self._transformer, on_host=True)
