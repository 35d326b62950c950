"""A silent S3 or GCS store fails in time, a slow one does not, and a missed lookup of the role is repeated.

The real clients talk to a stand-in on the loopback interface. The limits are scaled down, except in `make soak`.

A silent store keeps its connections open but transfers nothing, which `store.link.cut()` simulates. The role is the
cloud machine's own identity, from which the clients get their credentials.
"""

from __future__ import annotations

import json
import os
import pickle
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import fsspec
import pytest

from magicid import storage
from magicid.errors import StorageError
from magicid.storage import _silence
from magicid.storage import errors as storage_errors
from tests.object_store import forgotten
from tests.relay import Relay

pytestmark = pytest.mark.process_timing
LARGE = bytes(range(256)) * (1 << 15)  # 8 MiB, which no socket's buffers hold
SCALED = pytest.param(1 / 20, marks=pytest.mark.slow, id="scaled")
scaled = pytest.mark.parametrize("scale", [SCALED])
scaled_and_real = pytest.mark.parametrize("scale", [SCALED, pytest.param(1, marks=pytest.mark.soak, id="real")])


class Handler(BaseHTTPRequestHandler):
    """Serves `server.content` under every name, in a form that both clients accept."""

    def respond(self):
        store = self.server
        received = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if store.ignores(self.path):
            store.closed.wait()
            return
        store.uploads.append(received)
        status = 200
        body = b"" if self.command == "PUT" else store.content
        if store.is_private and "Authorization" not in self.headers:
            status = 401
            body = b'{"error": {"message": "Anonymous caller has no access"}}'
        elif "/storage/v1/" in self.path and "alt=media" not in self.path:
            body = json.dumps({"name": "file", "bucket": "bucket", "size": len(body), "generation": "1"}).encode()
        with suppress(ConnectionError):
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(b"" if self.command == "HEAD" else body)

    do_HEAD = do_GET = do_PUT = do_POST = respond

    def log_message(self, *_):
        pass


@pytest.fixture(params=["s3", "gs"])
def store(request, monkeypatch, scale):
    monkeypatch.setattr(_silence, "SILENCE_S", scale * _silence.SILENCE_S)
    monkeypatch.setattr(_silence, "_fail_until", {})
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as store, Relay(store.server_port) as store.link:
        store.socket.listen(256)
        store.url = f"{request.param}://bucket/file"
        store.content = b"data"
        store.uploads = []
        store.ignores = lambda _: False
        store.is_private = False
        store.closed = threading.Event()
        environment = {
            **dict.fromkeys(["AWS_ENDPOINT_URL", "STORAGE_EMULATOR_HOST"], f"http://127.0.0.1:{store.link.port}"),
            **dict.fromkeys(["AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE", "BOTO_CONFIG"], os.devnull),
            **dict.fromkeys(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"], "test"),
            **dict.fromkeys(["AWS_EC2_METADATA_DISABLED", "NO_GCE_CHECK"], "true"),
            "GCSFS_EXPERIMENTAL_ZB_HNS_SUPPORT": "false",
        }
        for name, value in environment.items():
            monkeypatch.setenv(name, value)
        monkeypatch.setitem(fsspec.config.conf, "gs", {"token": "anon"})
        threading.Thread(target=store.serve_forever, args=(0.02,), daemon=True).start()
        with forgotten(request.param):
            yield store
        store.closed.set()
        store.shutdown()


def assert_all_fail_within_three_minutes(calls, scale):
    started = time.monotonic()
    with ThreadPoolExecutor(20) as threads:
        errors = [future.exception() for future in list(map(threads.submit, calls))]
    print(f"took {time.monotonic() - started:.1f} s")
    assert time.monotonic() - started < max(180 * scale, 30)  # The CPU time of the clients does not scale down.
    for error in errors:
        assert isinstance(error, StorageError), errors
        assert "does not respond" in error.problem
        assert storage_errors.outage(error)


@scaled_and_real
def test_every_operation_on_a_silent_store_fails_even_in_a_queue(store, scale, tmp_path):
    url = store.url
    assert storage.read_bytes(url) == b"data"
    (tmp_path / "large").write_bytes(LARGE)
    on_url = [storage.read_bytes, storage.exists, storage.file_version, storage.sha256_stream, storage.remove]
    on_url += [storage.list_files, storage.list_folder, storage.fingerprints, storage.check_deletable]
    fs, path = pickle.loads(pickle.dumps(storage.open_fs(url)))  # as Ray Train gets it
    calls = [
        lambda: storage.write_bytes(url, LARGE),
        lambda: storage.create_bytes(url, b"small"),
        lambda: storage.upload(tmp_path / "large", url),
        lambda: storage.download(url, tmp_path / "copy"),
        lambda: fs.cat_file(path),
        *[lambda call=call: call(url) for call in on_url] * 3,
    ]
    store.link.cut()
    assert_all_fail_within_three_minutes(calls, scale)
    store.link.heal()
    with pytest.raises(StorageError, match="does not respond"):  # This is what empties a queue.
        storage.read_bytes(url)
    time.sleep(_silence.FAIL_FAST_S)
    assert storage.read_bytes(url) == b"data"


@scaled_and_real
def test_a_store_that_falls_silent_during_a_download_fails(store, scale):
    assert storage.exists(store.url)
    store.content = LARGE
    store.link.cut(after_bytes=len(LARGE) // 2)
    assert_all_fail_within_three_minutes([lambda: storage.read_bytes(store.url)], scale)


@scaled
def test_an_unanswered_request_is_repeated_with_its_body(store):
    ignored = iter([True, False, True])
    store.ignores = lambda _: next(ignored, False)
    storage.write_bytes(store.url, LARGE)
    assert LARGE in store.uploads[0]
    assert storage.read_bytes(store.url) == b"data"


@scaled
def test_one_silent_file_does_not_fail_the_others(store):
    store.ignores = lambda path: "silent" in path
    with ThreadPoolExecutor(1) as thread:
        silent = thread.submit(storage.read_bytes, f"{store.url}-silent")
        while not silent.done():
            time.sleep(0.05)
            assert storage.read_bytes(store.url) == b"data"
    assert isinstance(silent.exception(), StorageError)


@scaled_and_real
def test_slow_transfers_outlast_the_limits(store):
    store.content = LARGE
    store.link.bytes_per_s = len(LARGE) / ((_silence.ATTEMPTS + 1) * _silence.SILENCE_S)
    with ThreadPoolExecutor(1) as thread:
        download = thread.submit(storage.read_bytes, store.url)
        storage.write_bytes(store.url, LARGE)
    assert download.result() == LARGE
    assert any(LARGE in upload for upload in store.uploads)


@scaled
def test_the_users_own_client_settings_are_kept(store, monkeypatch):
    monkeypatch.setitem(fsspec.config.conf, "s3", {"config_kwargs": {"read_timeout": 99}})
    fsspec.config.conf["gs"] |= {"requests_timeout": 99, "session_kwargs": {"trust_env": True}}
    fs, _ = storage.open_fs(store.url)
    if store.url.startswith("s3"):
        assert fs.connect().meta.config.read_timeout == 99
    else:
        assert (fs.requests_timeout, fs.session_kwargs["trust_env"]) == (99, True)


@scaled
@pytest.mark.parametrize("misses", [1, 2])
def test_a_missed_lookup_of_the_role_is_repeated(store, monkeypatch, misses):
    missed = iter([True] * misses)

    async def look_up_on_ec2(_):
        role = dict.fromkeys(["role_name", "access_key", "secret_key", "token"], "test")
        return {} if next(missed, False) else role | {"expiry_time": "2099-01-01T00:00:00Z"}

    def look_up_on_gce(credentials):
        if next(missed, False):
            raise ValueError("no response")
        credentials.credentials = Token()

    class Token:
        valid = True
        expiry = None

        def apply(self, headers):
            headers["Authorization"] = "Bearer test"

    monkeypatch.setattr("aiobotocore.utils.AioInstanceMetadataFetcher.retrieve_iam_role_credentials", look_up_on_ec2)
    monkeypatch.setattr("gcsfs.credentials.GoogleCredentials._connect_google_default", look_up_on_gce)
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    fsspec.config.conf["gs"].clear()
    store.is_private = True
    if misses > 1:
        with pytest.raises(StorageError, match="give credentials"):
            storage.read_bytes(store.url)
    assert storage.read_bytes(store.url) == b"data"


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux limits a stalled upload")
def test_uploads_are_limited_with_a_python_that_lacks_a_socket_constant(monkeypatch) -> None:
    option = getattr(socket, "TCP_NOTSENT_LOWAT", _silence._TCP_NOTSENT_LOWAT)
    monkeypatch.delattr(socket, "TCP_NOTSENT_LOWAT", raising=False)  # conda's Python 3.14 does not have it.
    with socket.socket() as connection:
        _silence.limit_sending(connection)
        assert connection.getsockopt(socket.IPPROTO_TCP, option) == _silence._UNSENT_BYTES
