"""Records how clips were measured, so that a comparison can tell which of their metrics are comparable."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from pathlib import PurePosixPath

from magicid import schema, storage
from magicid.recipe import Evaluation

_FILE = "evaluation.json"


@dataclass(frozen=True)
class Setup:
    """The conditions of a measurement.

    Attributes:
        networks: The name of each network's folder, by its key in the recipe's section `evaluation`.
        manifest: The location of the identity manifest that `magicid evaluate` used. It is empty for a run.
    """

    networks: dict[str, str]
    manifest: str = ""

    @classmethod
    def of(cls, settings: Evaluation, manifest: str = "") -> Setup:
        """Return the setup in a form that depends neither on the working directory nor on the models' location."""
        if manifest and "://" not in manifest:
            manifest = storage.open_fs(manifest)[1]
        keys = ("identity", "motion", "clip", "classifier")
        networks = {key: PurePosixPath(storage.public_name(getattr(settings, key))).name for key in keys}
        return cls(networks, storage.public_name(manifest))


def write(folder: str, setup: Setup) -> None:
    """Store the setup in an output folder of `magicid evaluate`. Raises StorageError."""
    storage.write_json(storage.join(folder, _FILE), asdict(setup))


def read(folder: str) -> Setup | None:
    """Read a folder's setup, or return None if it has none, as in earlier releases. Raises StorageError."""
    file = storage.join(folder, _FILE)
    return schema.from_row(Setup, storage.read_json(file)) if storage.exists(file) else None
