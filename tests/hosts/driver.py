"""Runs a test's functions in a Ray driver on the head's host, because a driver must share a node with a raylet."""

from __future__ import annotations

import functools
import inspect
import sys
import traceback
from collections.abc import Callable
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import Any

import pytest
import ray
from ray import cloudpickle

from tests.hosts.cluster import Cluster
from tests.hosts.host import kill_child


class Driver:
    """A process that stays connected to the cluster until `close`. Its output goes to `log`."""

    def __init__(self, cluster: Cluster, log: Path) -> None:
        self._cluster = cluster
        self._log = log
        self._connection, other_end = Pipe()
        with other_end:
            arguments = ["python", "-m", __name__, str(other_end.fileno())]
            self._process = cluster.head.popen(arguments, log, pass_fds=[other_end.fileno()])

    def call(self, function: Callable[..., Any], **arguments: Any) -> Any:
        """Call a function in the driver, and return its result.

        The driver supplies the parameters `monkeypatch` and `cluster`. The latter's methods run in the test's process.
        """
        self._connection.send_bytes(cloudpickle.dumps((function, arguments)))
        try:
            while (message := self._connection.recv())[0] == "cluster":
                _, method, values = message
                self._connection.send(getattr(self._cluster, method)(*values))
        except BaseException:
            print(self._log.read_text()[-3000:])
            self.close()  # Otherwise the next call would receive this one's result.
            raise
        outcome, value = message
        assert outcome == "returned", value
        return value

    def close(self) -> None:
        """End the driver, and with it its actors and placement groups."""
        self._connection.close()
        kill_child(self._process)


def in_driver(test: Callable[..., None]) -> Callable[..., None]:
    """Decorate a test so that its body runs in the fixture `driver`. It gets copies of its other fixtures."""

    @functools.wraps(test)
    def run(driver: Driver, **fixtures: Any) -> None:
        driver.call(test, **fixtures)

    names = ["driver", *(name for name in inspect.signature(test).parameters if name not in ("cluster", "monkeypatch"))]
    run.__signature__ = inspect.Signature([inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY) for name in names])
    return run


class _ClusterProxy:
    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def __getattr__(self, method: str) -> Callable[..., Any]:
        def call(*values: Any) -> Any:
            self._connection.send(("cluster", method, values))
            return self._connection.recv()

        return call


def _serve(connection: Connection) -> None:
    ray.init(log_to_driver=False)
    while True:
        function, arguments = connection.recv()
        with pytest.MonkeyPatch.context() as patch:
            supplied = {"monkeypatch": patch, "cluster": _ClusterProxy(connection)}
            arguments |= {name: supplied[name] for name in inspect.signature(function).parameters if name in supplied}
            try:
                connection.send(("returned", function(**arguments)))
            except Exception, pytest.fail.Exception:
                connection.send(("raised", traceback.format_exc()))


if __name__ == "__main__":
    _serve(Connection(int(sys.argv[1])))
