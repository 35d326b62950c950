"""Repositories of the Hugging Face hub. HF_ENDPOINT, HF_TOKEN and HF_HUB_OFFLINE mean what they mean everywhere."""

from __future__ import annotations

import errno
import json
import re
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

import huggingface_hub
from huggingface_hub import HfApi, constants
from huggingface_hub.errors import OfflineModeIsEnabled
from huggingface_hub.hf_api import RepoFile

from magicid.errors import BackboneError, StorageError
from magicid.models.inspection.loaders import check_configuration, configuration_of

_READ = (".json", ".safetensors", ".txt", ".model", ".jinja")
_VARIANT = re.compile(r"\.(fp16|bf16|fp32|non_ema)[.-]")  # the same weights again, under a name that no loader reads
OLD_WEIGHTS = "pytorch_model.bin"


class HubUnavailable(BackboneError, StorageError):
    """A transfer from or to the hub failed. As after an object store's outage, a later attempt may succeed."""


@dataclass(frozen=True)
class Snapshot:
    """Files of a repository, at one commit.

    Attributes:
        sizes: bytes of each file.
    """

    repository: str
    commit: str
    sizes: Mapping[str, int]


def look(location: str) -> Snapshot:
    """Ask the hub what loaders would read of OWNER/NAME, or OWNER/NAME@REVISION, now. Raises BackboneError."""
    repository, _, revision = location.partition("@")
    with _told(repository):
        api = HfApi()
        commit = str(api.model_info(repository, revision=revision or "main").sha)
    with _told(repository, "no list of the files of", "download them in another way, and name the folder"):
        tree = api.list_repo_tree(repository, revision=commit, recursive=True)
        files = {entry.path: entry for entry in tree if isinstance(entry, RepoFile)}
    wanted = {name: files[name] for name in read_by_loaders(files)}
    if not wanted:
        raise BackboneError(f"{repository} holds no weights as safetensors", "name another repository")
    return Snapshot(repository, commit, {name: int(entry.size) for name, entry in wanted.items()})


def look_at_file(location: str) -> Snapshot:
    """Ask the hub about the single file OWNER/NAME/FILE. Raises BackboneError."""
    repository, _, name = location.rpartition("/")
    with _told(repository):
        found = huggingface_hub.get_hf_file_metadata(huggingface_hub.hf_hub_url(repository, name))
    return Snapshot(repository, str(found.commit_hash), {name: found.size or 0})


def check_kind(key: str, snapshot: Snapshot, kind: str) -> None:
    """See by its configuration, fetched alone, that a repository is what the loader behind a recipe key wants.

    Args:
        kind: of the video model.

    Raises BackboneError.
    """
    name, found = configuration_of(key), {}
    if name in snapshot.sizes:
        with _told(snapshot.repository):
            file = huggingface_hub.hf_hub_download(snapshot.repository, name, revision=snapshot.commit)
            found = json.loads(Path(file).read_text())
    check_configuration(key, found, f"hf://{snapshot.repository}", kind)


def read_by_loaders(names: Iterable[str]) -> list[str]:
    """Configurations, tokenizers and safetensors; of a folder without these, the older weights that are converted."""
    named = list(names)
    safe = {PurePosixPath(name).parent for name in named if name.endswith(".safetensors")}
    return [
        name
        for name in named
        if (name.endswith(_READ) and not _VARIANT.search(name))
        or (PurePosixPath(name).name == OLD_WEIGHTS and PurePosixPath(name).parent not in safe)
    ]


def lacking(snapshot: Snapshot, folder: Path) -> int:
    """Bytes that `download` would fetch."""
    return sum(size for name, size in snapshot.sizes.items() if not _is_there(folder / name, size))


def cut_files(folder: Path) -> list[Path]:
    """What interrupted downloads have left in a folder. The hub's library begins these files anew."""
    return list(folder.glob(".cache/huggingface/**/*.incomplete"))


def download(snapshot: Snapshot, folder: Path) -> None:
    """Have the files in a folder; those that are there already, and the hub's, are kept. Raises BackboneError."""
    for left in cut_files(folder):
        left.unlink()
    for name, size in snapshot.sizes.items():  # one by one: an interruption leaves one cut file
        with _told(snapshot.repository):
            huggingface_hub.hf_hub_download(snapshot.repository, name, revision=snapshot.commit, local_dir=folder)
        if not _is_there(folder / name, size):  # where the hub does not answer, the library takes what is there
            raise HubUnavailable(f"{name} of {snapshot.repository} did not arrive whole", "run the same command again")


def upload(repository: str, files: Mapping[str, bytes], *, public: bool = False) -> None:
    """Write files into a repository by one commit; one that is new is private.

    Raises BackboneError: the hub refuses, or everybody would see them and `public` does not say so.
    """
    action = "give a token that may write there in HF_TOKEN"
    with _told(repository, "no place for", action):
        api = HfApi()
        api.create_repo(repository, private=not public, exist_ok=True)
        open_to_all = not public and not api.model_info(repository).private
    if open_to_all:
        raise BackboneError(f"{repository} is open to everybody", "make it private on its page, or add --public")
    with _told(repository, "no place for", action):
        operations = [huggingface_hub.CommitOperationAdd(name, data) for name, data in files.items()]
        api.create_commit(repository, operations, commit_message="Add an adapter by magicid")


def read(repository: str, name: str) -> bytes:
    """A file of a repository, as it is now. Raises BackboneError."""
    with _told(repository), tempfile.TemporaryDirectory() as folder:  # no copy stays in the hub's own cache
        return Path(huggingface_hub.hf_hub_download(repository, name, local_dir=folder)).read_bytes()


def _is_there(file: Path, size: int) -> bool:
    return file.is_file() and file.stat().st_size == size


def _status(error: BaseException | None) -> int | None:
    """What the hub answered, if it did: the library wraps a refused file in an error that tells of the connection."""
    while error is not None:
        if status := getattr(getattr(error, "response", None), "status_code", None):
            return int(status)
        error = error.__cause__
    return None


@contextmanager
def _told(
    repository: str,
    lacks: str = "no model",
    action: str = "correct the name, or accept the terms on its page and give that account's token in HF_TOKEN",
) -> Iterator[None]:
    """What goes wrong on the way becomes a BackboneError; `lacks` and `action` are told of what the hub refuses."""
    try:
        yield
    except Exception as error:  # of several HTTP libraries
        if getattr(error, "errno", None) == errno.ENOSPC:
            raise BackboneError(f"{repository} does not fit on the disk: {error}", "free some space") from error
        if isinstance(error, OfflineModeIsEnabled) or constants.HF_HUB_OFFLINE:
            raise BackboneError(f"{repository} cannot be fetched: HF_HUB_OFFLINE is set", "unset it") from error
        if _status(error) in (401, 403, 404):
            problem = f"{constants.ENDPOINT} has {lacks} {repository}, or gives you no access to it"
            raise BackboneError(problem, action) from error
        reason = str(error).strip().splitlines() or [type(error).__name__]
        raise HubUnavailable(
            f"{repository} did not come from {constants.ENDPOINT}: {reason[0]}",
            "run the same command again: whole files are kept",
        ) from error
