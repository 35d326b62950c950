"""An S3 server with faults: transient errors are retried, permanent ones raised, and no partial object remains.

`proxy.first(n, fault, method, text)` applies a fault to the next n requests with that method and that text in their
path, and resets the counts. A fault is a response, `RESET` (the connection breaks before the server gets the request)
or `LOSE` (the server handles the request, but its response is dropped). `forgotten("s3")` discards the cached S3
clients.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import boto3
import pytest

from magicid import recipe, storage
from magicid.errors import StorageError
from magicid.operations.check import check
from magicid.runs.directory import Run
from tests.fault_proxy import LOSE, RESET, Fault, FaultProxy, fault_proxy
from tests.object_store import BUCKET, S3_SERVERS, forgotten, s3_server

pytestmark = pytest.mark.process_timing  # The server of a test makes it `slow` or `soak`.

ROOT = Path(__file__).parents[2]
URL = f"s3://{BUCKET}"


def refusal(status: int, code: str) -> tuple[int, str]:
    return status, f"<Error><Code>{code}</Code><Message>because of {code}</Message></Error>"


@pytest.fixture(scope="module", params=S3_SERVERS)
def server(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    with s3_server(tmp_path_factory.mktemp("s3") / "log", request.param) as environment:
        yield environment


@pytest.fixture(scope="module")
def shared_proxy(server: dict[str, str]) -> Iterator[FaultProxy]:
    """The server behind a proxy; botocore's retries are off, so that magicid's are visible."""
    with pytest.MonkeyPatch.context() as patch, fault_proxy(server["AWS_ENDPOINT_URL"]) as proxy:
        patch.setattr(storage.connection, "_PAUSE_S", 0.001)
        for name, value in {**server, "AWS_ENDPOINT_URL": proxy.url, "AWS_MAX_ATTEMPTS": "1"}.items():
            patch.setenv(name, value)
        with forgotten("s3"):
            yield proxy


@pytest.fixture
def proxy(shared_proxy: FaultProxy) -> FaultProxy:
    """The proxy without an earlier test's faults. Its address stays, because a new S3 client is slow to create."""
    shared_proxy.first(0, None)
    return shared_proxy


PASSING = [refusal(503, "SlowDown"), refusal(500, "InternalError"), RESET, LOSE]


@pytest.mark.parametrize("fault", PASSING)
def test_a_transient_error_is_retried(proxy: FaultProxy, fault: Fault) -> None:
    place = f"{URL}/passing/a"
    proxy.first(2, fault, "PUT")
    storage.write_bytes(place, b"whole")
    assert proxy.count("PUT") == 3
    proxy.first(2, fault, "GET", "passing/a")
    assert storage.read_bytes(place) == b"whole"
    assert proxy.count("GET", "passing/a") == 3
    for call in (lambda: storage.exists(place), lambda: storage.list_files(f"{URL}/passing") == [place]):
        proxy.first(1, fault)
        assert call()
        assert len(proxy.seen) >= 2
    proxy.first(1, fault)
    storage.remove(place)
    assert not storage.exists(place)


def test_retries_are_bounded_and_the_error_says_so(proxy: FaultProxy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(storage.connection, "_MAX_ATTEMPTS", 3)
    proxy.first(1000, refusal(500, "InternalError"))
    with pytest.raises(StorageError, match=r"because of InternalError.*run the same command again"):
        storage.write_bytes(f"{URL}/bounded", b"x")
    assert proxy.count("PUT") == 3
    proxy.first(0, None)
    assert not storage.exists(f"{URL}/bounded")


LASTING = [
    (refusal(400, "ExpiredToken"), "renew the credentials"),
    (refusal(403, "AccessDenied"), "let these credentials list, read, write and delete"),
    (refusal(403, "InvalidAccessKeyId"), "correct the access key"),
    (refusal(403, "RequestTimeTooSkewed"), "set this machine's clock"),
    (refusal(404, "NoSuchBucket"), "make the bucket, or correct its name"),
    (refusal(403, "QuotaExceeded"), "free some space or raise the quota"),
]


@pytest.mark.parametrize(("fault", "action"), LASTING)
def test_a_permanent_error_is_raised_at_once_with_advice(
    proxy: FaultProxy, fault: tuple[int, str], action: str
) -> None:
    storage.write_bytes(f"{URL}/lasting", b"x")
    for method, call in (
        ("PUT", lambda: storage.write_bytes(f"{URL}/lasting", b"x")),
        ("PUT", lambda: storage.create_bytes(f"{URL}/lasting", b"x")),
        ("GET", lambda: storage.read_bytes(f"{URL}/lasting")),
    ):
        proxy.first(1000, fault, method)
        with pytest.raises(StorageError, match=f"s3://{BUCKET}/lasting: .*{action}") as caught:
            call()
        assert proxy.count(method) == 1
        assert "test-secret" not in str(caught.value)


def test_a_denied_head_request_names_the_possible_causes(proxy: FaultProxy) -> None:
    proxy.first(1000, (403, ""))
    with pytest.raises(StorageError, match="check whether the credentials are still valid"):
        storage.exists(f"{URL}/hidden")


def test_missing_credentials_are_reported(
    server: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_ENDPOINT_URL", server["AWS_ENDPOINT_URL"])
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("HOME", str(tmp_path))
    with forgotten("s3"), pytest.raises(StorageError, match="give credentials: for S3 a profile"):
        storage.write_bytes(f"{URL}/x", b"x")


def test_a_create_whose_response_was_lost_still_succeeds(proxy: FaultProxy) -> None:
    proxy.first(1, LOSE, "PUT")
    assert storage.create_bytes(f"{URL}/lease/1", b"me") is True
    assert proxy.count("PUT") == 2
    proxy.first(1, RESET, "PUT")
    assert storage.create_bytes(f"{URL}/lease/1", b"me") is False  # identical content, but another call
    proxy.first(1, refusal(409, "ConditionalRequestConflict"), "PUT")
    assert storage.create_bytes(f"{URL}/lease/2", b"me") is True


def deny_deletion(bucket: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Deny deletion with a bucket policy, which moto obeys, and with a session policy, which MinIO obeys."""
    rules = [
        {"Effect": effect, "Action": action, "Resource": [f"arn:aws:s3:::{bucket}", f"arn:aws:s3:::{bucket}/*"]}
        for effect, action in (("Deny", "s3:DeleteObject"), ("Allow", "s3:*"))
    ]
    for_everyone = [{**rule, "Principal": "*"} for rule in rules]
    boto3.Session().client("s3").put_bucket_policy(
        Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": for_everyone})
    )
    keys = (
        boto3.Session()
        .client("sts")
        .assume_role(
            RoleArn="arn:aws:iam::123456789012:role/writer",
            RoleSessionName="writer",
            Policy=json.dumps({"Version": "2012-10-17", "Statement": rules}),
        )["Credentials"]
    )
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", keys["AccessKeyId"])
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", keys["SecretAccessKey"])
    monkeypatch.setenv("AWS_SESSION_TOKEN", keys["SessionToken"])


@pytest.mark.usefixtures("proxy")
def test_a_policy_that_denies_deletion_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    storage.open_fs(URL)[0].mkdir("protected")
    run = "s3://protected/run"
    photos = [f"{run}/ada/{number}.png" for number in range(3)]
    deny_deletion("protected", monkeypatch)
    with forgotten("s3"):
        for photo in photos:
            storage.write_bytes(photo, b"x")
        for location in (f"{run}/ada", photos[0]):
            with pytest.raises(StorageError, match=r"cannot remove .*let these credentials"):
                storage.remove(location)
        assert storage.list_files(run) == photos
        (finding,) = [each for each in check(recipe.load("face-world"), run) if each.subject == "storage"]
    assert finding.level == "error"
    assert "accepts files, but they cannot be deleted" in finding.problem


def test_a_deletion_that_is_confirmed_but_not_carried_out_is_reported(proxy: FaultProxy) -> None:
    for name in "ab":
        storage.write_bytes(f"{URL}/kept/{name}", b"x")
    proxy.first(1000, (204, ""), "DELETE", "kept/b")
    with pytest.raises(StorageError, match="still lists 1 of 2 files"):
        storage.remove(f"{URL}/kept")


def test_a_run_starts_on_a_store_that_requires_content_md5_for_bulk_deletions(proxy: FaultProxy) -> None:
    proxy.first(1000, refusal(400, "MissingContentMD5"), "POST", "delete")
    Run(f"{URL}/md5").open(recipe.load("face-world"), "b" * 64)
    assert storage.list_relative(f"{URL}/md5") == ["recipe.toml", "run.json"]
    storage.remove(f"{URL}/md5")
    assert storage.list_relative(f"{URL}/md5") == []


@pytest.mark.parametrize("listing", [storage.list_files, storage.list_folder, storage.fingerprints, storage.remove])
@pytest.mark.parametrize("fault", [refusal(403, "AccessDenied"), refusal(404, "NoSuchBucket")])
def test_a_failed_listing_is_not_empty(proxy: FaultProxy, listing, fault: Fault) -> None:
    proxy.first(1000, fault, "GET", "list-type")
    with pytest.raises(StorageError, match=r"because of (AccessDenied|NoSuchBucket)"):
        listing(f"{URL}/queue")


def test_renewed_credentials_are_used(proxy: FaultProxy, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
    proxy.first(2, (200, ""), "PUT")  # A real server would reject these keys.
    for token in ("first", "second"):
        keys = f"aws_access_key_id=test\naws_secret_access_key=test\naws_session_token={token}"
        (tmp_path / "credentials").write_text(f"[default]\n{keys}\n")
        storage.write_bytes(f"{URL}/renewed", b"x")
        assert proxy.last_headers["X-Amz-Security-Token"] == token
    assert storage.open_fs(URL)[0] is storage.open_fs(URL)[0], "an unchanged file costs no new client"


def uploads(prefix: str) -> list[str]:
    """Multipart uploads that were started and neither completed nor aborted."""
    fs, _ = storage.open_fs(URL)
    listing = fs.call_s3("list_multipart_uploads", Bucket=BUCKET, Prefix=prefix)
    return [upload["Key"] for upload in listing.get("Uploads", [])]


PART = 5 << 20  # This is the smallest part that S3 accepts. The default of s3fs is ten times as large.
LARGE = 2 * PART  # s3fs writes an object in parts from this size.


@pytest.mark.parametrize("max_concurrency", [1, 2])
def test_a_multipart_upload_with_a_rejected_part_is_aborted(
    proxy: FaultProxy, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest, max_concurrency: int
) -> None:
    name = f"large-{max_concurrency}"
    fs, _ = storage.open_fs(URL)  # fsspec caches it, so later calls get this instance
    monkeypatch.setattr(fs, "pipe_file", partial(fs.pipe_file, chunksize=PART, max_concurrency=max_concurrency))
    storage.write_bytes(f"{URL}/{name}", b"old")
    proxy.first(1000, refusal(403, "AccessDenied"), "PUT", "partNumber=2")
    with pytest.raises(StorageError, match="let these credentials"):
        storage.write_bytes(f"{URL}/{name}", bytes(LARGE))
    assert proxy.count("DELETE", f"{name}?uploadId=") == 1
    proxy.first(0, None)
    assert storage.read_bytes(f"{URL}/{name}") == b"old"
    # With concurrent parts, one can arrive after the abort. MinIO then keeps it, so only moto must be empty.
    if max_concurrency == 1 or request.node.callspec.params["server"] == "moto":
        assert uploads(name) == []


def test_a_writer_killed_within_a_large_object_leaves_no_half_of_it(proxy: FaultProxy) -> None:
    killed = threading.Event()

    def hold_second_part(method: str, path: str) -> Fault:
        # An earlier answer would let the writer abort its upload before it is killed.
        if "partNumber=2" not in path:
            return None
        killed.wait()
        return RESET

    proxy.decide = hold_second_part
    script = (
        f"from functools import partial; from magicid import storage; fs, _ = storage.open_fs('{URL}');"
        f"fs.pipe_file = partial(fs.pipe_file, chunksize={PART}); storage.write_bytes('{URL}/killed', bytes({LARGE}))"
    )
    writer = subprocess.Popen([sys.executable, "-c", script], cwd=ROOT, stderr=subprocess.DEVNULL)
    try:
        end = time.monotonic() + 60
        while proxy.count("PUT", "partNumber=1") == 0 or proxy.count("PUT", "partNumber=2") == 0:
            assert writer.poll() is None
            assert time.monotonic() < end
            time.sleep(0.05)
    finally:
        writer.send_signal(signal.SIGKILL)
        writer.wait()
        killed.set()
    proxy.first(0, None)
    assert not storage.exists(f"{URL}/killed")
    assert storage.list_files(f"{URL}/killed") == []
    assert uploads("killed") == ["killed"]  # its parts cost money until a lifecycle rule of the bucket ends them
