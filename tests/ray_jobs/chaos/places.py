"""The locations of a trial's run: a folder, a small disk, or a bucket behind a fault proxy."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from magicid import storage
from tests.fault_proxy import FaultProxy, fault_proxy
from tests.object_store import BUCKET, forgotten, s3_server

# Files that a run never changes once they are written. The other files are the driver's bookkeeping.
_MADE = re.compile(r"(identities|clips|text|scored|pairs|adapters)/|training/[^/]+/[^/]+/(lora|pytorch_lora_weights)\.")


@dataclass
class Place:
    """The location of a run, with the means to inspect it and to inject storage faults."""

    out: str
    environment: dict[str, str] = field(default_factory=dict)
    proxy: FaultProxy | None = None  # in front of the object store
    mount: Path | None = None  # a small dedicated file system

    def files(self, folder: str = "") -> dict[str, str]:
        """Return the modification time of each file in a folder of the run, by its path relative to the run."""
        fs, path = storage.open_fs(self.out)
        found = fs.find(f"{path}/{folder}".rstrip("/"), detail=True)
        return {
            name[len(path.rstrip("/")) + 1 :]: str(info.get("mtime") or info.get("LastModified"))
            for name, info in found.items()
            if not name.endswith(".partial")
        }

    def made(self) -> int:
        """Return how many result files the run has written."""
        with contextlib.suppress(OSError):
            return sum(bool(_MADE.match(name)) for name in self.files())
        return 0


@contextlib.contextmanager
def place_for(kind: str, folder: Path) -> Iterator[Place]:
    """Yield a run location that suits the fault: a folder, a small tmpfs, or a bucket behind a fault proxy."""
    if kind == "disk full":
        mount = folder / "disk"
        mount.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=256m", "tmpfs", str(mount)], check=True)
        try:
            yield Place(str(mount / "run"), mount=mount)
        finally:
            subprocess.run(["umount", "-l", str(mount)], check=True)
    elif kind == "store":
        with s3_server(folder / "s3.log") as environment, fault_proxy(environment["AWS_ENDPOINT_URL"]) as proxy:
            whole = {**environment, "AWS_ENDPOINT_URL": proxy.url}
            before = dict(os.environ)
            os.environ.update(environment)  # this process bypasses the proxy
            try:
                with forgotten("s3"):
                    yield Place(f"s3://{BUCKET}/run", whole, proxy)
            finally:
                for name in environment:
                    os.environ.pop(name)
                os.environ.update(before)
    else:
        yield Place(str(folder / "run"))


def can_mount() -> bool:
    """Return whether this process may mount a tmpfs."""
    with tempfile.TemporaryDirectory() as folder:
        tried = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", folder], capture_output=True)
        if tried.returncode == 0:
            subprocess.run(["umount", folder], check=True)
        return tried.returncode == 0
