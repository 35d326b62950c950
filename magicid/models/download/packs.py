"""Downloads single files from publishers' URLs, with resume and retries, and unpacks archives."""

from __future__ import annotations

import re
import shutil
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path, PurePosixPath

import httpx
import tenacity
from rich.console import Console
from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TimeRemainingColumn

from magicid.errors import BackboneError
from magicid.storage import sha256_file
from magicid.utils import _proxies

_NAMED_HASH = re.compile(r"-([0-9a-f]{8,64})\.\w+$")  # PyTorch file names end in a prefix of their SHA-256.
_ATTEMPTS = 5
_PAUSE_S = 1
_TIMEOUT_S = 30
_BLOCK = 1 << 20


def size(url: str) -> int:
    """Return a remote file's size in bytes, or 0 if the server does not report it.

    Raises:
        BackboneError: The request fails.
    """
    with _wrap_http_errors(url):
        response = httpx.head(url, follow_redirects=True, timeout=_TIMEOUT_S).raise_for_status()
    return int(response.headers.get("Content-Length", 0))


def partial_of(file: Path) -> Path:
    """Return the temporary path under which `file` is written until it is complete."""
    return file.with_name(f".{file.name}.partial")


def download(url: str, file: Path) -> None:
    """Download a file unless it exists. The file appears atomically, and an interrupted download resumes.

    Raises:
        BackboneError: The request fails, or the content does not match the hash in the file name.
    """
    named_hash = _NAMED_HASH.search(file.name)
    if file.exists() and (named_hash is None or sha256_file(file).startswith(named_hash[1])):
        return
    partial = partial_of(file)
    retrying = tenacity.Retrying(
        retry=tenacity.retry_if_exception_type(httpx.TransportError),
        wait=tenacity.wait_exponential(_PAUSE_S),
        stop=tenacity.stop_after_attempt(_ATTEMPTS),
        reraise=True,
    )
    with _wrap_http_errors(url):
        retrying(_resume_download, url, partial)
    if named_hash and not sha256_file(partial).startswith(named_hash[1]):
        partial.unlink()
        raise BackboneError(
            f"{url} does not match the SHA-256 in its name", "run the same command again, or check the server"
        )
    partial.replace(file)


def _resume_download(url: str, partial: Path) -> None:
    """Download the remainder of a partial file with an HTTP range request."""
    offset = partial.stat().st_size if partial.exists() else 0
    headers = {"Range": f"bytes={offset}-"} if offset else {}
    with httpx.stream("GET", url, headers=headers, follow_redirects=True, timeout=_TIMEOUT_S) as response:
        if offset and response.status_code == httpx.codes.REQUESTED_RANGE_NOT_SATISFIABLE:
            return  # The partial file is already complete.
        response.raise_for_status()
        if response.status_code != httpx.codes.PARTIAL_CONTENT:
            offset = 0
        total = offset + int(response.headers.get("Content-Length", 0))
        columns = (TextColumn("{task.description}"), BarColumn(), DownloadColumn(), TimeRemainingColumn())
        with (
            Progress(*columns, console=Console(stderr=True)) as progress,
            partial.open("ab" if offset else "wb") as out,
        ):
            task = progress.add_task(url.rpartition("/")[2], total=total or None, completed=offset)
            for block in response.iter_raw(_BLOCK):
                out.write(block)
                progress.advance(task, len(block))


def unpack(archive: Path, folder: Path, suffix: str) -> None:
    """Extract the files that end in `suffix` from a zip archive directly into `folder`, without their subfolders.

    Raises:
        BackboneError: The archive is damaged or has no such files.
    """
    try:
        with zipfile.ZipFile(archive) as pack:
            entries = [entry for entry in pack.infolist() if entry.filename.endswith(suffix)]
            for entry in entries:
                partial = folder / f".{PurePosixPath(entry.filename).name}.partial"
                with pack.open(entry) as source, partial.open("wb") as out:
                    shutil.copyfileobj(source, out, _BLOCK)
                partial.replace(folder / PurePosixPath(entry.filename).name)
    except zipfile.BadZipFile as error:
        archive.unlink()
        raise BackboneError(f"{archive.name} is damaged: {error}", "run the same command again") from error
    if not entries:
        raise BackboneError(f"{archive.name} holds no {suffix} file", "check the publisher's download page")


@contextmanager
def _wrap_http_errors(url: str) -> Iterator[None]:
    _proxies.require_usable(BackboneError)
    try:
        yield
    except httpx.HTTPError as error:
        reason = str(error).splitlines()[0] if str(error) else type(error).__name__
        rejected = isinstance(error, httpx.HTTPStatusError) and error.response.is_client_error
        action = "check the URL, or set MAGICID_PACKS_URL to a mirror" if rejected else "run the same command again"
        if isinstance(error, httpx.TransportError):
            action = _proxies.with_advice(url, action, error)
        raise BackboneError(f"cannot fetch {url}: {reason}", action) from error
