"""Local traffic bypasses a proxy, and an error names the proxy's variable but never its password."""

import os
import subprocess
import sys
from types import SimpleNamespace
from unittest import mock
from urllib.request import proxy_bypass

import pytest

from magicid import recipe
from magicid.clips.prompt_models import openai_model
from magicid.errors import MagicIDError
from magicid.models.download import hub, packs
from magicid.utils import _proxies
from magicid.videos.moderation.policy import Service
from magicid.videos.moderation.service import ServiceModerator
from tests import proxies

DEAD_PROXY = "http://user:secret@127.0.0.1:9"
URL = "https://service.invalid/v1"
REQUESTS = {
    "file": lambda: packs.size(URL),
    "moderation": lambda: ServiceModerator(Service(url=URL, timeout_s=1)).check_text("text"),
    "prompts": lambda: openai_model(recipe.Prompts(url=URL, model="any"))("text", 0),
    "hub": lambda: hub.licence_of("owner/model"),
}


@pytest.fixture(autouse=True)
def without_proxies():
    kept = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    with mock.patch.dict(os.environ, kept, clear=True):
        yield


def test_this_machines_addresses_bypass_the_proxy(monkeypatch):
    monkeypatch.setattr("psutil.net_if_addrs", lambda: {"eth0": [SimpleNamespace(family=2, address="10.1.2.3")]})
    _proxies.bypass_for_own_hosts()
    assert "no_proxy" not in os.environ
    os.environ.update(HTTP_PROXY=DEAD_PROXY, NO_PROXY="internal.example")
    _proxies.bypass_for_own_hosts("10.1.2.4")
    assert all(map(proxy_bypass, ["localhost", "127.0.0.1", "10.1.2.3", "10.1.2.4", "internal.example"]))
    assert not proxy_bypass("10.1.2.5")


def test_importing_magicid_sets_the_bypass():
    code = "import magicid, urllib.request; assert urllib.request.proxy_bypass('127.0.0.1')"
    subprocess.run([sys.executable, "-c", code], env=os.environ | {"http_proxy": DEAD_PROXY}, check=True)


@pytest.mark.parametrize("request_name", REQUESTS)
@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("all_proxy", "socks://user:secret@127.0.0.1:9/"),
        ("ALL_PROXY", "socks5://127.0.0.1:9"),
        ("https_proxy", DEAD_PROXY),
    ],
)
def test_an_unusable_proxy_is_named(request_name, variable, value, monkeypatch):
    monkeypatch.setattr("magicid.clips.prompt_models._RETRIES", 0)
    monkeypatch.setattr(hub.constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(hub.constants, "ENDPOINT", URL)
    os.environ[variable] = value
    hub.huggingface_hub.close_session()  # Its client keeps the proxies with which it was created.
    try:
        with pytest.raises(MagicIDError, match=variable) as raised:
            REQUESTS[request_name]()
    finally:
        hub.huggingface_hub.close_session()
    assert "secret" not in str(raised.value)


def test_a_direct_request_does_not_blame_the_proxy():
    os.environ.update(https_proxy=DEAD_PROXY, no_proxy="service.invalid")
    assert _proxies.with_advice(URL, "try again", TimeoutError()) == "try again"


@pytest.mark.parametrize(("value", "kept"), [(DEAD_PROXY, ["https_proxy"]), ("socks://127.0.0.1:9", [])])
def test_the_tests_keep_only_a_usable_proxy_for_downloads(value, kept):
    os.environ.update(dict.fromkeys(("http_proxy", "https_proxy", "ALL_PROXY"), value))
    proxies.keep_only_for_downloads()
    assert _proxies.variables() == kept
