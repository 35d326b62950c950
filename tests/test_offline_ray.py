"""What a starting Ray head sends. Ray's own reporting code runs with a transport that only records the requests."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import Mock
from urllib.parse import urlsplit

import pytest
from ray._common.usage import usage_lib
from ray.dashboard.modules.usage_stats.usage_stats_head import UsageStatsHead

from tests import offline_ray


@pytest.fixture
def contacted_hosts(monkeypatch):
    """Return a function that runs a head's statistics module and returns the hosts of its requests."""
    send = Mock(side_effect=ConnectionError)
    monkeypatch.setattr("requests.Session.send", send)
    monkeypatch.setattr(UsageStatsHead, "gcs_client", None)

    def run(*, from_ray_init):
        monkeypatch.setattr(usage_lib, "is_ray_init_cluster", lambda _: from_ray_init)
        asyncio.run(UsageStatsHead(Mock(http_host="127.0.0.1", http_port=9)).run())
        return {urlsplit(call.args[0].url).hostname for call in send.call_args_list}

    return run


def test_a_head_that_a_test_starts_stays_on_loopback(contacted_hosts):
    assert contacted_hosts(from_ray_init=True) == set()
    assert contacted_hosts(from_ray_init=False) == {"127.0.0.1"}


def test_the_manual_names_the_settings_that_the_tests_rely_on():
    manual = (Path(__file__).parent.parent / "docs/install.md").read_text()
    assert f"~/{offline_ray.CLUSTER_CONFIG}" in manual
    assert all(f"{name}={value}" in manual for name, value in offline_ray.ENVIRONMENT.items())
