"""Tests the isolation of the simulated hosts on which the multi-host tests run.

The fixture `network` creates hosts as Linux namespaces that share only `tmp_path`. A host's `run` fails the test if its
command fails. `EXPECTED` lists the reasons for skipping that CI tolerates.
"""

from __future__ import annotations

import httpx
import pytest

from tests.hosts import Network, start_minio, start_postgres, wait_for
from tests.hosts.host import ROOT
from tests.strict_skips import EXPECTED

CURL_TIMED_OUT = 28


@pytest.mark.distributed
def test_hosts_share_only_the_named_folder_and_have_no_route_out(network, tmp_path):
    one = network.add("one")
    two = network.add("two")
    private = ["/tmp/mine", "~/mine", "mine", "/dev/shm/mine"]
    one.run(f"touch {' '.join(private)} {tmp_path}/ours")
    two.run(" && ".join([f"test -e {tmp_path}/ours", *(f"test ! -e {path}" for path in private)]))
    two.run(f"test ! -w {ROOT} -a ! -w /etc && python -c 'import magicid'")
    assert [route.split()[0] for route in one.run("ip route").stdout.splitlines()] == ["10.213.0.0/24"]
    assert one.run("getent hosts $HOSTNAME two").stdout.split() == ["127.0.1.1", "one", two.address, "two"]

    for host in (one, two):
        host.start("sleep 600", "sleep")
    one.kill()
    assert wait_for(lambda: [list(host.processes().values()) for host in (one, two)] == [[], ["sleep 600"]], 30)
    one.run("test -e mine")


@pytest.mark.distributed
def test_a_python_that_only_root_can_run_is_reported(network, monkeypatch):
    host = network.add("one")
    host.run("mkdir -m 755 /tmp/home && ln -s /bin/true /tmp/home/python")
    monkeypatch.setattr("sys.executable", "/tmp/home/python")
    host.require_python_for_other_users()

    host.run("chmod 700 /tmp/home")
    with pytest.raises(AssertionError, match=r"`nobody` cannot run /tmp/home/python: .*Permission denied"):
        host.require_python_for_other_users()


@pytest.mark.distributed
def test_a_cut_is_silent_until_it_is_healed(network):
    store = network.add("store")
    client = network.add("client")
    probe = f"curl -s {start_minio(store)['AWS_ENDPOINT_URL']}"
    network.cut(client)
    assert client.run(f"{probe} --max-time 1", check=False).returncode == CURL_TIMED_OUT
    assert httpx.get(f"http://127.0.0.1:{network.forward(store, 9000)}/minio/health/live").is_success
    network.heal()
    client.run(probe)
    client.run(f"python -c 'import psycopg; psycopg.connect(\"{start_postgres(store).replace('+psycopg', '')}\")'")


def test_without_the_right_to_create_namespaces_a_test_skips_but_not_in_ci(tmp_path, monkeypatch):
    (tmp_path / "unshare").symlink_to("/bin/false")
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(pytest.skip.Exception, match="the right to create namespaces") as skipped:
        Network()
    assert not any(part in skipped.value.msg for part in EXPECTED)
