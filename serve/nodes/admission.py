"""Holds a starting process back until its node has passed the checks.

The checks ensure that all Ray Serve replicas have the same release of magicid and the same models, and share their
stores. A *marker* is a fresh random value or file, which a node can find only if it uses the same store as the writer.

The first API process becomes the leader. It keeps writing new markers into the database, the clip storage and the run,
and every process that starts on another node must find them. If the leader is lost, its markers stay valid and another
process that has passed takes over, so no check depends on one host. A process that has passed is not checked again.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from magicid.operations._node_check import Model, NodeError
from serve.nodes.checks import NodeChecks
from serve.nodes.registry import Markers, Process, Registry
from serve.nodes.roles import Role
from serve.readiness import NODE_CLIPS, NODE_DATABASE, NODE_RUN, TIME_LIMIT_S

RETRY_S = 2.0
_FIRST_RETRY_S = 0.25  # The pause until a failure has been reported.
# Markers are replaced regularly, so that a copy of a store does not pass, and sooner while a process is waiting.
_RENEW_S = 60.0
_RENEW_FOR_WAITING_S = 5.0
# A failure is reported once it has outlasted a renewal, because a restore or a second cluster can replace a marker.
_GRACE_S = 10.0
_log = logging.getLogger("magicid.serve")


class _NoMarkersYet(Exception):
    """The first API process is still starting, which is not this node's failure."""


class Admission:
    """The node check of one process.

    Args:
        name: The name of its Ray actor.
        release: The release that deployed the endpoint.
    """

    def __init__(self, name: str, role: Role, release: str, checks: NodeChecks, registry: Registry) -> None:
        self._name = name
        self._role = role
        self._release = release
        self._checks = checks
        self._registry = registry
        self._failing_since = math.inf
        self._renewed_at = -math.inf
        self._logged = ""

    def wait(self) -> None:
        """Block until the node passes, because Ray Serve gives up after three failed starts, and KubeRay with it."""
        while not self.attempt():
            time.sleep(RETRY_S if self._logged else _FIRST_RETRY_S)
        if self._role.uses_stores:
            threading.Thread(target=self._keep_leading, name="node-markers", daemon=True).start()

    def attempt(self) -> bool:
        """Check the node once, report the result, and return whether the process may work."""
        try:
            models = self._check()
        except _NoMarkersYet:
            self._registry.report(self._name, Process())
            return False
        except NodeError as error:
            self._failing_since = min(self._failing_since, time.monotonic())
            if time.monotonic() >= self._failing_since + _GRACE_S:
                self._report_failure(error)
            else:
                self._registry.report(self._name, Process())
            return False
        self._registry.report(self._name, Process(has_passed=True, uses_stores=self._role.uses_stores, models=models))
        return True

    def lead(self) -> None:
        """Take over from a lost leader. As the leader, forget dead processes and replace the markers when due."""
        age_s = time.monotonic() - self._renewed_at
        if age_s < _RENEW_FOR_WAITING_S or not self._registry.try_to_lead(self._name):
            return
        if age_s < _RENEW_S and all(process.has_passed for process in self._registry.processes()):
            return
        self._registry.forget_dead_processes()
        previous = self._registry.markers()
        markers = self._checks.write_markers(previous)
        self._registry.publish(markers)
        self._renewed_at = time.monotonic()
        for folder in (previous.clips, previous.run) if previous else ():
            if folder and folder not in (markers.clips, markers.run):
                folder.unmark()

    def _keep_leading(self) -> None:
        while True:
            try:
                self.lead()
            except Exception:  # Processes that start later depend on this thread.
                _log.exception("the markers of the node check could not be renewed")
            time.sleep(RETRY_S)

    def _check(self) -> tuple[Model, ...]:
        self._checks.check_release(self._release)
        if self._role.uses_stores and not self._role.starts_first and not self._working():
            raise _NoMarkersYet
        if self._role.recognises_faces:
            with self._time_limit(NODE_RUN, "the run's storage"):
                self._checks.check_recogniser()
        if not self._role.uses_stores:
            return ()
        self._checks.import_database_code()
        with self._time_limit(NODE_DATABASE, "the database"):
            self._checks.connect()
        models: tuple[Model, ...] = ()
        if self._role.serves_videos:
            self._checks.check_certificate()
            with self._time_limit(NODE_RUN, "the run's storage"):
                of_run = self._checks.run_models()
            models = self._checks.check_video_model(of_run)  # A cold node hashes for minutes, so this has no limit.

        working = self._working()
        if not working and self._role.starts_first:
            self._check_served_run()
        if not working and self._role.starts_first and self._registry.try_to_lead(self._name):
            self._registry.publish(Markers(node=self._checks.node))  # Those of an earlier deployment do not count.
            return models
        if not working or not (markers := self._registry.markers()):
            raise _NoMarkersYet
        if markers.node != self._checks.node:
            self._check_stores(markers)
        if models and (others := [model for process in working for model in process.models if model not in models]):
            self._checks.check_video_model(others)
        self._check_served_run()  # It comes last, because the markers explain a store that is not shared.
        return models

    def _check_served_run(self) -> None:
        with self._time_limit(NODE_RUN, "the run's storage"):
            self._checks.check_served_run()

    def _working(self) -> list[Process]:
        return [process for process in self._registry.processes() if process.uses_stores]

    def _check_stores(self, markers: Markers) -> None:
        if not markers.database:
            raise _NoMarkersYet
        with self._time_limit(NODE_DATABASE, "the database"):
            self._checks.check_database(markers)
        with self._time_limit(NODE_CLIPS, "the clip storage"):
            self._checks.check_clips(markers)
        with self._time_limit(NODE_RUN, "the run's storage"):
            self._checks.check_run(markers)

    @contextmanager
    def _time_limit(self, failure: str, store: str) -> Iterator[None]:
        """Report a failure while the block hangs."""
        problem = f"node {self._checks.node} got no response from {store} within {TIME_LIMIT_S:g} s"
        error = NodeError(problem, "check the network between them", failure)
        timer = threading.Timer(TIME_LIMIT_S, self._report_failure, [error])
        timer.start()
        try:
            yield
        finally:
            timer.cancel()
            timer.join()

    def _report_failure(self, error: NodeError) -> None:
        self._failing_since = -math.inf  # After a hang, the next failure gets no grace period.
        self._registry.report(self._name, Process(failure=error.code, cause=str(error)))
        if str(error) != self._logged:
            self._logged = str(error)
            _log.error("this process is waiting for its node check: %s", error, extra={"trouble": error.code})
