"""Requests for time stamps respect an authority's rate limit, and use its password and a private CA."""

from __future__ import annotations

import base64
import logging
import pickle
import threading
from types import SimpleNamespace

import httpx
import pytest

from magicid import _faults
from magicid.adapters import _timestamps
from magicid.errors import SigningUnavailable
from tests.adapters.authorities import ROOT, company_signer, shorten_pauses, timestamp_authority
from tests.serve.worker_bench import until


@pytest.fixture
def authority(tmp_path):
    with timestamp_authority(tmp_path / "authority") as server:
        yield server


@pytest.fixture
def clock(authority, monkeypatch):
    """A clock for the authority and its client, on which waiting takes no time."""
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    clock.sleep = lambda seconds: setattr(clock, "now", clock.now + seconds)
    authority.clock = clock.monotonic
    for module in ("magicid.utils._backoff", "magicid.adapters._timestamps", "tenacity.nap"):
        monkeypatch.setattr(f"{module}.time", clock)
    return clock


@pytest.mark.parametrize("interval_s", [1, 15, 100])
def test_each_video_waits_as_long_as_the_authority_asks(authority, clock, interval_s):
    authority.interval_s = interval_s
    for _ in range(3):
        _faults.wait_for_timestamp(company_signer(authority.url).probe)
    assert (authority.refusals, clock.now) == (2, 2 * interval_s)


def test_one_refusal_pauses_all_videos_of_the_process(authority, clock):
    authority.interval_s = 15
    company_signer(authority.url).probe()
    for seconds_left in (15, 10, 5):
        with pytest.raises(SigningUnavailable, match=f"429 Too Many Requests; .* in {seconds_left} s") as caught:
            company_signer(authority.url).probe()
        assert pickle.loads(pickle.dumps(caught.value)).retry_after_s == seconds_left
        clock.sleep(5)
    company_signer(authority.url).probe()
    assert (authority.requests, authority.refusals) == (3, 1)


def test_a_long_pause_does_not_delay_a_withdrawal(authority, clock):
    authority.interval_s = 3000
    signer = company_signer(authority.url)
    signer.probe()
    with pytest.raises(SigningUnavailable):
        _faults.wait_for_timestamp(signer.probe, is_wanted=lambda: clock.now < 20)
    assert (clock.now, authority.refusals) == (30, 1)


def test_without_retry_after_the_next_video_continues_the_back_off(authority, clock):
    authority.interval_s = 15
    authority.sends_retry_after = False
    refusals = []
    for _ in range(5):
        before = authority.refusals
        _faults.wait_for_timestamp(company_signer(authority.url).probe)
        refusals.append(authority.refusals - before)
    assert refusals == [0, 4, 2, 1, 1]


@pytest.mark.parametrize("credentials", ["customer:s3cret%2F%40", "customer"])
def test_the_password_is_sent_and_never_logged(authority, credentials, monkeypatch, caplog):
    caplog.set_level(logging.DEBUG)
    shorten_pauses(monkeypatch)
    monkeypatch.setenv("MAGICID_TIMESTAMP_PASSWORD", "s3cret/@" if credentials == "customer" else "unused")
    encoded = base64.b64encode(b"customer:s3cret/@").decode()
    signer = company_signer(authority.url.replace("//", f"//{credentials}@") + "?key=s3cret")
    authority.authorization = "Basic another"
    with pytest.raises(SigningUnavailable, match=r"401 Unauthorized.* the password") as caught:
        _faults.wait_for_timestamp(signer.probe, is_wanted=lambda: authority.requests < 2)
    authority.authorization = f"Basic {encoded}"
    signer.probe()
    assert "a finished video waits" in caplog.text
    assert not [secret for secret in ("s3cret", encoded) if secret in f"{caplog.text} {caught.value!r} {signer!r}"]


def test_a_private_ca_is_trusted_through_ssl_cert_file_or_is_named_as_the_cause(tmp_path, monkeypatch):
    shorten_pauses(monkeypatch)
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)
    with timestamp_authority(tmp_path / "authority", tls_root=ROOT) as authority:
        signer = company_signer(authority.url)
        with pytest.raises(SigningUnavailable, match=r"certificate was rejected .* set SSL_CERT_FILE"):
            signer.probe()
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "root.pem"))
        with pytest.raises(SigningUnavailable, match="No such file"):
            signer.probe()
        (tmp_path / "root.pem").write_bytes(ROOT.pem)
        signer.probe()
        assert authority.requests == 1


def test_the_relay_forwards_only_its_own_path_and_then_closes():
    with _timestamps._relay(lambda query: query[::-1]) as relay:
        with pytest.raises(httpx.RemoteProtocolError):
            httpx.post(relay.url.removesuffix(relay.path), content=b"ab", trust_env=False)
        assert not relay.was_asked
        assert httpx.post(relay.url, content=b"ab", trust_env=False).content == b"ba"
    until(lambda: _timestamps._THREAD_NAME not in [thread.name for thread in threading.enumerate()])
    assert relay.socket.fileno() == -1


def test_the_relay_forwards_only_one_request():
    queries = []

    def forward(query):
        queries.append(query)
        return b"stamp"

    with _timestamps._relay(forward) as relay:
        statuses = [httpx.post(relay.url, content=query, trust_env=False).status_code for query in (b"one", b"two")]
    assert (statuses, queries) == ([200, 400], [b"one"])
