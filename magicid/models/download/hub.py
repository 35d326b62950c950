"""Downloads from and uploads to the Hugging Face Hub, respecting HF_ENDPOINT, HF_TOKEN and HF_HUB_OFFLINE."""

from __future__ import annotations

import json
import re
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath

import huggingface_hub
from huggingface_hub import HfApi, constants
from huggingface_hub.errors import OfflineModeIsEnabled
from huggingface_hub.hf_api import RepoFile

from magicid.errors import BackboneError, StorageError
from magicid.models.download.filling import lack_of_space
from magicid.models.inspection.loaders import check_configuration, configuration_of
from magicid.utils import _file_locks, _proxies
from magicid.utils._causes import causes

_LOADED_SUFFIXES = (".json", ".safetensors", ".txt", ".model", ".jinja")
_OTHER_WEIGHTS = (".onnx", ".onnx_data", ".onnx.data", ".pth", ".pt", ".ckpt", ".bin", ".npz", ".npy", ".tflite")
_VARIANT = re.compile(r"\.(fp16|bf16|fp32|non_ema)[.-]")  # Duplicate weight variants that no loader reads.
OLD_WEIGHTS = "pytorch_model.bin"
_LONGEST_TIMEOUT_S = 86_400

_file_locks.use_for_hub_downloads()


class HubUnavailable(BackboneError, StorageError):
    """A transfer from or to the Hugging Face Hub failed. The failure may be temporary, so a retry may succeed."""


@dataclass(frozen=True)
class Snapshot:
    """A list of files in a Hub repository at one commit.

    Attributes:
        sizes: Each file's size in bytes, by path.
        sha256: The hashes that the Hub publishes, by path. It publishes none for small text files.
        omitted: The paths of the repository's other weight files and large files.
    """

    repository: str
    commit: str
    sizes: Mapping[str, int]
    sha256: Mapping[str, str] = field(default_factory=dict)
    omitted: tuple[str, ...] = ()


def list_model_files(location: str) -> Snapshot:
    """List the files that are needed to load a model from the Hugging Face Hub, with their sizes.

    `location` is OWNER/NAME or OWNER/NAME@REVISION.

    Raises:
        BackboneError: The repository cannot be listed or has no usable files.
    """
    repository, _, revision = location.partition("@")
    with _wrap_hub_errors(repository):
        api = HfApi()
        commit = str(api.model_info(repository, revision=revision or "main").sha)
    with _wrap_hub_errors(repository, "no file listing for", "download the files manually and use that folder"):
        tree = api.list_repo_tree(repository, revision=commit, recursive=True)
        files = {entry.path: entry for entry in tree if isinstance(entry, RepoFile)}
    needed = {name: files[name] for name in read_by_loaders(files)}
    if not needed:
        raise BackboneError(f"{repository} holds no safetensors weights", "name another repository")
    sizes = {name: int(entry.size) for name, entry in needed.items()}
    # The Hub masks the hashes of a gated model until its terms are accepted.
    hashes = {name: entry.lfs.sha256 for name, entry in needed.items() if entry.lfs and "*" not in entry.lfs.sha256}
    large = (name for name, entry in files.items() if entry.lfs or name.endswith(_OTHER_WEIGHTS))
    return Snapshot(repository, commit, sizes, hashes, tuple(name for name in large if name not in needed))


def licence_of(location: str) -> str:
    """Return the licence that the model card of OWNER/NAME or OWNER/NAME@REVISION states. Raises BackboneError."""
    repository, _, revision = location.partition("@")
    with _wrap_hub_errors(repository):
        card = HfApi().model_info(repository, revision=revision or "main").card_data
    stated = card and (card.get("license_name") or card.get("license"))
    return str(stated or "none stated: see its page on the hub")


def look_at_file(location: str) -> Snapshot:
    """Look up the current commit and the size of one file on the Hub. `location` is OWNER/NAME/PATH.

    Raises:
        BackboneError: The file does not exist, or the Hub cannot be reached.
    """
    owner, model, name = location.split("/", 2)
    repository = f"{owner}/{model}"
    with _wrap_hub_errors(repository):
        url = huggingface_hub.hf_hub_url(repository, name)
        # The function's default argument still holds the timeout without our cap.
        metadata = huggingface_hub.get_hf_file_metadata(url, timeout=constants.HF_HUB_ETAG_TIMEOUT)
    return Snapshot(repository, str(metadata.commit_hash), {name: metadata.size or 0})


def check_kind(key: str, snapshot: Snapshot, kind: str) -> None:
    """Check that a Hub repository holds the type of model that the recipe key `key` needs.

    Only the model's configuration file is downloaded.

    Args:
        kind: The video model's architecture, from the recipe's `backbone.kind`.

    Raises:
        BackboneError: The model has another type, or the download fails.
    """
    name = configuration_of(key)
    config = {}
    if name in snapshot.sizes:
        with _wrap_hub_errors(snapshot.repository):
            file = huggingface_hub.hf_hub_download(snapshot.repository, name, revision=snapshot.commit)
            config = json.loads(Path(file).read_text())
    check_configuration(key, config, f"hf://{snapshot.repository}", kind)


def read_by_loaders(names: Iterable[str]) -> list[str]:
    """Return the names of the repository files that are needed to load the model.

    These are the configuration, tokenizer and safetensors files. A pytorch_model.bin file is included only if its
    folder has no safetensors file. Other formats, which an extra reward may load, are included if the repository has
    neither of these, because they usually repeat the same weights.
    """
    paths = list(names)
    has_usual_weights = any(name.endswith((".safetensors", OLD_WEIGHTS)) for name in paths)
    suffixes = _LOADED_SUFFIXES if has_usual_weights else _LOADED_SUFFIXES + _OTHER_WEIGHTS
    safetensors_folders = {PurePosixPath(name).parent for name in paths if name.endswith(".safetensors")}
    return [
        name
        for name in paths
        if (name.endswith(suffixes) and not _VARIANT.search(name))
        or (PurePosixPath(name).name == OLD_WEIGHTS and PurePosixPath(name).parent not in safetensors_folders)
    ]


def converted_name(name: str) -> str:
    """Return the path that a repository's file has in a downloaded model, where all weights are safetensors."""
    return str(PurePosixPath(name).with_name("model.safetensors")) if name.endswith(OLD_WEIGHTS) else name


def missing_bytes(snapshot: Snapshot, folder: Path) -> int:
    """Return the total size in bytes of the snapshot's files that are missing from `folder` or are incomplete."""
    return sum(size for name, size in snapshot.sizes.items() if not _is_complete(folder / name, size))


def cut_files(folder: Path) -> list[Path]:
    """Return the partial files that interrupted downloads left in a folder.

    huggingface_hub does not resume these files. It downloads them again from the beginning.
    """
    return list(folder.glob(".cache/huggingface/**/*.incomplete"))


def download(snapshot: Snapshot, folder: Path) -> None:
    """Download the snapshot's files into a folder, skipping those that are already up to date.

    Raises:
        BackboneError: A file cannot be downloaded completely.
    """
    for partial in cut_files(folder):
        partial.unlink()
    for name, size in snapshot.sizes.items():  # Sequential, so an interruption leaves one partial file.
        with _wrap_hub_errors(snapshot.repository):
            huggingface_hub.hf_hub_download(snapshot.repository, name, revision=snapshot.commit, local_dir=folder)
        if not _is_complete(folder / name, size):  # If the Hub is unreachable, the library accepts any local file.
            raise HubUnavailable(
                f"{name} of {snapshot.repository} was not downloaded completely", "run the same command again"
            )


def upload(repository: str, files: Mapping[str, bytes], *, public: bool = False) -> None:
    """Upload files to a repository in one commit. A new repository is private unless `public` is set.

    Raises:
        BackboneError: The Hub rejects the upload, or the repository is public and `public` is not set.
    """
    action = "set HF_TOKEN to a token with write access to the repository"
    with _wrap_hub_errors(repository, "no writable repository", action):
        api = HfApi()
        api.create_repo(repository, private=not public, exist_ok=True)
        unexpectedly_public = not public and not api.model_info(repository).private
    if unexpectedly_public:
        raise BackboneError(f"{repository} is a public repository", "make it private in its settings, or add --public")
    with _wrap_hub_errors(repository, "no writable repository", action):
        operations = [huggingface_hub.CommitOperationAdd(name, data) for name, data in files.items()]
        api.create_commit(repository, operations, commit_message="Add an adapter by magicid")


def read(repository: str, name: str, revision: str | None = None) -> bytes:
    """Download the file `name` from a Hub repository and return its content. Raises BackboneError on failure."""
    with _wrap_hub_errors(repository), tempfile.TemporaryDirectory() as folder:  # Leave no copy in the Hub cache.
        return Path(huggingface_hub.hf_hub_download(repository, name, revision=revision, local_dir=folder)).read_bytes()


def _is_complete(file: Path, size: int) -> bool:
    return file.is_file() and file.stat().st_size == size


def _http_status(error: BaseException | None) -> int | None:
    """Return the HTTP status code of an exception or of one of its causes, or None if there is none.

    The causes must be searched because huggingface_hub wraps denied requests in connection errors.
    """
    for cause in causes(error):
        if status := getattr(getattr(cause, "response", None), "status_code", None):
            return int(status)
    return None


def _cap_timeouts() -> None:
    """Limit the Hub's timeouts to one day, because its HTTP client overflows with one above 24 days."""
    constants.HF_HUB_ETAG_TIMEOUT = min(constants.HF_HUB_ETAG_TIMEOUT, _LONGEST_TIMEOUT_S)
    constants.HF_HUB_DOWNLOAD_TIMEOUT = min(constants.HF_HUB_DOWNLOAD_TIMEOUT, _LONGEST_TIMEOUT_S)


@contextmanager
def _wrap_hub_errors(
    repository: str,
    missing: str = "no model",
    action: str = "correct the name, or accept the terms on the model's page and set HF_TOKEN to that account's token",
) -> Iterator[None]:
    """Convert exceptions from Hub requests to BackboneError.

    For HTTP 401, 403 and 404, the message says that the Hub "has {missing} {repository}", and suggests `action`.
    """
    _cap_timeouts()
    try:
        yield
    except Exception as error:  # The exception types come from several HTTP libraries.
        if cause := lack_of_space(error):
            raise BackboneError(f"{repository} does not fit on the disk: {cause}", "free some space") from error
        if isinstance(error, OfflineModeIsEnabled) or constants.HF_HUB_OFFLINE:
            raise BackboneError(f"{repository} cannot be fetched: HF_HUB_OFFLINE is set", "unset it") from error
        if _http_status(error) in (401, 403, 404):
            problem = f"{constants.ENDPOINT} has {missing} {repository}, or you do not have access to it"
            raise BackboneError(problem, action) from error
        _proxies.require_usable(BackboneError)
        reason = str(error).strip().splitlines() or [type(error).__name__]
        raise HubUnavailable(
            f"cannot reach {repository} at {constants.ENDPOINT}: {reason[0]}",
            _proxies.with_advice(constants.ENDPOINT, "run the same command again; completed files are kept", error),
        ) from error
