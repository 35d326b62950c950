"""A stand-in for the kubelet and for the cluster's DNS. It runs every pod that the scheduler has placed.

It follows Kubernetes' "Pod Lifecycle" for init containers, probes, restarts, preStop hooks and grace periods, and
reports each pod's status. Its journal of these events appears in a failed test's output.
"""

from __future__ import annotations

import http.client
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import httpx

from tests.cluster.chart.local_pods import LocalPod
from tests.hosts import wait_for

_STEP_S = 0.5
_RESTART_PAUSE_S = 10
_API_ERRORS = (httpx.TransportError, httpx.HTTPStatusError)  # A test may stop the API server.


class Kubelet:
    """A context manager that runs the pods of all nodes, and writes their containers' output into the folder `logs`.

    Attributes:
        is_held: A function of a stored pod. While it returns true, the pod does not start, as during an image's pull.
        names: The addresses of further hosts by name, which the pods can resolve beside the Services.
        pods: The `PodWorker` of every pod that has started, by name.
    """

    def __init__(self, plane, logs):
        self.plane = plane
        self.logs = logs
        self.is_held = lambda stored: False
        self.names = {}
        self.pods = {}
        self.is_closed = False
        self._threads = ThreadPoolExecutor(1000)
        self._tasks = []
        logs.mkdir()

    def __enter__(self):
        self.spawn(self._synchronise_until_closed)
        return self

    def __exit__(self, *error):
        self.is_closed = True
        self._threads.shutdown()

    def spawn(self, function, *arguments):
        self._tasks.append(task := self._threads.submit(function, *arguments))
        return task

    def record(self, subject, event):
        print(time.strftime("%H:%M:%S"), subject, event, flush=True)

    def wait(self, condition, seconds=600):
        """Return the first true result of `condition`. Fail if there is none in time, or if the stand-in has failed."""
        end = time.monotonic() + seconds
        while not (result := condition()):
            for task in self._tasks:
                if task.done():
                    task.result()
            assert time.monotonic() < end, f"no result after {seconds} s; the containers' logs are in {self.logs}"
            time.sleep(1)
        return result

    def _synchronise_until_closed(self):
        while not self.is_closed:
            with suppress(*_API_ERRORS):
                for stored in self.plane.get("/api/v1/pods")["items"]:
                    self._synchronise(stored)
                self._write_hosts_files()
            time.sleep(1)

    def _synchronise(self, stored):
        metadata = stored["metadata"]
        worker = self.pods.get(metadata["name"])
        if not worker and "deletionTimestamp" not in metadata:
            if "nodeName" in stored["spec"] and not self.is_held(stored) and not self._must_queue(stored):
                self.pods[metadata["name"]] = worker = PodWorker(self, stored)
                self._write_hosts_files()
                self.spawn(worker.run)
            return
        if worker and worker.is_lost:
            return
        has_ended = not worker or worker.phase in ("Succeeded", "Failed")
        if worker:
            worker.grace_s = metadata.get("deletionGracePeriodSeconds")
            worker.report()
        if has_ended and "deletionTimestamp" in metadata:
            self.plane.api.delete(_path(stored), params={"gracePeriodSeconds": 0})

    def _must_queue(self, stored):
        """Start one Ray head at a time, because two would miss Ray's fixed start-up limits on a busy machine."""
        return _is_head(stored) and any(_is_head(pod.stored) and pod.is_starting() for pod in self.pods.values())

    def _write_hosts_files(self):
        """Resolve each Service to its ready pods, as DNS does for the headless Services of Ray's heads."""
        lines = ["127.0.0.1 localhost", *(f"{address} {name}" for name, address in self.names.items())]
        for service, namespace, address in self.plane.endpoints():
            domains = ("", f".{namespace}", f".{namespace}.svc", f".{namespace}.svc.cluster.local")
            lines.append(" ".join([address, *(service + domain for domain in domains)]))
        for host in self.plane.network.hosts:
            text = "\n".join([*lines, f"{host.address} {host.name}", ""])
            with (host.disk / "hosts").open("r+") as file:  # A reader must never find the file empty.
                if file.read() != text:
                    file.seek(0)
                    file.write(text)
                    file.truncate()


def _is_head(stored):
    return stored["metadata"].get("labels", {}).get("ray.io/node-type") == "head"


def _path(stored):
    return f"/api/v1/namespaces/{stored['metadata']['namespace']}/pods/{stored['metadata']['name']}"


class PodWorker:
    """Takes one pod from its start to its end.

    Attributes:
        containers: The latest `Container` of each name.
        grace_s: The grace period of the pod's deletion, or None until then.
    """

    def __init__(self, kubelet, stored):
        self.name = stored["metadata"]["name"]
        self.host = kubelet.plane.network.add(self.name[-63:].lstrip("-"))
        self.containers = {}
        self.phase = "Pending"
        self.grace_s = None
        self.is_lost = False
        self._kubelet = kubelet
        self.stored = stored
        self._spec = stored["spec"]
        self._statuses = {
            each["name"]: {"name": each["name"], "ready": False, "restartCount": 0, "state": {"waiting": {}}}
            for each in self._spec.get("initContainers", []) + self._spec["containers"]
        }
        self._reported = None

    def log(self, container):
        return self._kubelet.logs / f"{self.name}.{container}.log"

    def runs_replica_of(self, deployment):
        """Return whether one of the pod's containers runs a replica of this Ray Serve deployment."""
        return any(each.runs(f"ServeReplica:magicid:{deployment}") for each in list(self.containers.values()))

    def is_starting(self):
        has_ended = self.phase in ("Succeeded", "Failed")
        return not (has_ended or self._must_stop() or self._is_ready())

    def _is_ready(self):
        return all(self._statuses[each["name"]]["ready"] for each in self._spec["containers"])

    def lose(self):
        """End the pod as its node's failure would: its peers get no response, and its status stays as it is."""
        # The network is cut before the processes end, or the peers would see their connections close.
        self._kubelet.plane.network.cut(self.host)
        self.is_lost = True

    def run(self):
        pod = LocalPod(self._kubelet.plane, self.host, self.stored)
        has_succeeded = all(self._supervise(pod, each, is_init=True) for each in self._spec.get("initContainers", []))
        if has_succeeded:
            self.phase = "Running"
            tasks = [self._kubelet.spawn(self._supervise, pod, each) for each in self._spec["containers"]]
            has_succeeded = all([task.result() for task in tasks])  # noqa: C419 -- It must wait for all of them.
        self.host.kill()
        self.phase = "Succeeded" if has_succeeded else "Failed"

    def report(self):
        """Send the pod's status to the API server if it has changed."""
        phase = self.phase
        statuses = {
            key: [dict(self._statuses[each["name"]]) for each in self._spec.get(kind, [])]
            for key, kind in (("initContainerStatuses", "initContainers"), ("containerStatuses", "containers"))
        }
        conditions = [{"type": "Ready", "status": str(self._is_ready())}]
        status = {"phase": phase, "podIP": self.host.address, "conditions": conditions, **statuses}
        if status != self._reported:
            self._kubelet.plane.patch(f"{_path(self.stored)}/status", {"status": status}, "strategic-merge")
            self._reported = status

    def _must_stop(self):
        return self.grace_s is not None or self.is_lost or self._kubelet.is_closed

    def _set_status(self, name, event, **changes):
        if not changes.items() <= self._statuses[name].items():
            self._statuses[name] = self._statuses[name] | changes
            self._kubelet.record(f"{self.name}/{name}", event)

    def _supervise(self, pod, spec, is_init=False):
        """Run a container as often as the restart policy says, and return whether it succeeded."""
        name = spec["name"]
        while not self._must_stop():
            restarts = self._statuses[name]["restartCount"] + (name in self.containers)
            self.containers[name] = container = pod.start(spec, self.log(name))
            self._set_status(name, "started", state={"running": {}}, restartCount=restarts)
            self._watch(container, spec, is_init)
            code = container.exit_code()
            self._set_status(name, f"ended with {code}", ready=False, state={"terminated": {"exitCode": code}})
            policy = self._spec["restartPolicy"]
            if policy == "Never" or (code == 0 and (is_init or policy == "OnFailure")):
                return code == 0
            wait_for(self._must_stop, _RESTART_PAUSE_S)
        return False

    def _watch(self, container, spec, is_init):
        """Probe a container until it ends, and stop it when that is due."""
        startup, liveness, readiness = (
            Probe(self.host, container, spec, kind) for kind in ("startupProbe", "livenessProbe", "readinessProbe")
        )
        while container.exit_code() is None:
            guard = liveness if startup.has_passed else startup
            guard.run_if_due()
            if startup.has_passed and not is_init:
                readiness.run_if_due()
                is_ready = readiness.has_passed and not readiness.has_failed
                self._set_status(spec["name"], "is ready" if is_ready else "is not ready", ready=is_ready)
            if self._must_stop():
                self._stop(container, spec, self.grace_s or 0)
            elif guard.has_failed:
                self._kubelet.record(f"{self.name}/{spec['name']}", "failed its probe")
                self._stop(container, spec, guard.grace_s or self._spec["terminationGracePeriodSeconds"])
            time.sleep(_STEP_S)

    def _stop(self, container, spec, grace_s):
        def is_over():
            return container.exit_code() is not None or self.is_lost or self._kubelet.is_closed

        end = time.monotonic() + grace_s
        self._kubelet.record(f"{self.name}/{spec['name']}", f"must stop within {grace_s} s")
        if grace_s and (hook := spec.get("lifecycle", {}).get("preStop")):
            running = self._kubelet.spawn(container.execute, hook["exec"]["command"], grace_s)
            wait_for(lambda: running.done() or is_over(), grace_s)
        if not is_over():
            container.send_signal(signal.SIGTERM)
            wait_for(is_over, end - time.monotonic())
        container.send_signal(signal.SIGKILL)
        assert wait_for(lambda: container.exit_code() is not None, 60, 0.1)


class Probe:
    """One of a container's probes. A probe that the container lacks has passed."""

    def __init__(self, host, container, spec, kind):
        self._host = host
        self._container = container
        self._ports = {port.get("name"): port["containerPort"] for port in spec.get("ports", [])}
        self._probe = spec.get(kind, {})
        self._due = time.monotonic() + self._probe.get("initialDelaySeconds", 0)
        self._failures = 0
        self.grace_s = self._probe.get("terminationGracePeriodSeconds")
        self.has_passed = not self._probe
        self.has_failed = False

    def run_if_due(self):
        if self._probe and time.monotonic() >= self._due:
            self._due = time.monotonic() + self._probe["periodSeconds"]
            self._failures = 0 if self._succeeds() else self._failures + 1
            self.has_passed |= not self._failures
            self.has_failed = self._failures >= self._probe["failureThreshold"]

    def _succeeds(self):
        timeout_s = self._probe["timeoutSeconds"]
        if action := self._probe.get("exec"):
            return self._container.execute(action["command"], timeout_s).returncode == 0
        action = self._probe.get("httpGet") or self._probe["tcpSocket"]
        connection = http.client.HTTPConnection(self._host.address, self._ports.get(action["port"], action["port"]))
        with suppress(OSError, http.client.HTTPException), self._host.socket() as connection.sock:
            connection.sock.settimeout(timeout_s)
            connection.sock.connect((connection.host, connection.port))
            if "path" not in action:
                return True
            connection.request("GET", action["path"])
            with connection.getresponse() as response:
                return response.status < 400
        return False
