"""Runs a pod's containers on a separate host, in place of a container runtime. The checkout stands in for the image.

Each container has its own mounts and process ids, and runs as the pod's user. No limit of CPU or memory applies.
"""

from __future__ import annotations

import base64
import os
import re
import shlex
import signal
import subprocess
from contextlib import suppress

import psutil

from tests.cluster import dockerfile
from tests.hosts import wait_for

WORKDIR = "/opt/magicid"
_PATHS_OF_THE_IMAGE = {"HOME", "PATH", "PYTHONPATH"}
# Each Ray node would otherwise size its object store by the whole machine's memory.
_SMALL_OBJECT_STORE = {"RAY_DEFAULT_OBJECT_STORE_MAX_MEMORY_BYTES": "200000000"}


class LocalPod:
    """The host, the volumes and the user of a pod that the API server of `plane` has stored."""

    def __init__(self, plane, host, stored):
        self.host = host
        self._plane = plane
        self._metadata = stored["metadata"]
        self._spec = stored["spec"]
        self._namespace = f"/api/v1/namespaces/{self._metadata['namespace']}"
        self._group = self._spec["securityContext"]["fsGroup"]
        self._prepare_image()
        self._volumes = {volume["name"]: self._prepare_volume(volume) for volume in self._spec.get("volumes", [])}

    def _prepare_image(self):
        # The host's /opt is read-only, so a writable folder with the same entries replaces it.
        uid = dockerfile.user()
        self.host.run(
            f"""set -e; shopt -s nullglob
            for folder in /opt/*/; do mount -n --rbind -o X-mount.mkdir "$folder" "/srv$folder"; done
            install -d -o {uid} -g 0 -m 775 /srv{WORKDIR} "$HOME"
            mount -n --rbind /srv/opt /opt
            mount -n -t tmpfs run /run
            printf 'root:x:0:0::/:\\nmagicid:x:{uid}:{uid}::%s:\\n' "$HOME" >/srv/passwd
            mount -n --bind /srv/passwd /etc/passwd
            """
        )

    def _prepare_volume(self, volume):
        """Return the volume's folder, as the host sees it."""
        if claim := volume.get("persistentVolumeClaim"):
            folder = self._plane.claim_folder(self._metadata["namespace"], claim["claimName"])
            self._give_to_group(folder, 0o2775)
            return str(folder)
        path = f"srv/volumes/{volume['name']}"
        (folder := self.host.disk / path).mkdir(parents=True)
        self._give_to_group(folder, 0o2777)
        files, mode = self._files(volume)
        for name, text in files.items():
            (folder / name).write_text(text)
            self._give_to_group(folder / name, mode)
        return f"/{path}"

    def _files(self, volume):
        """Return the texts of a volume's files by name, and their mode."""
        match volume:
            case {"secret": source}:
                return self._secret(source["secretName"], source.get("optional")), source["defaultMode"]
            case {"configMap": source}:
                return self._plane.get(f"{self._namespace}/configmaps/{source['name']}")["data"], source["defaultMode"]
            case {"projected": source}:  # The API server adds this volume to a pod that may use its account.
                path = f"{self._namespace}/serviceaccounts/{self._spec['serviceAccountName']}/token"
                token = self._plane.post(path, {"spec": {"expirationSeconds": 86400}})["status"]["token"]
                return {"token": token, "ca.crt": self._plane.certificate.read_text()}, source["defaultMode"]
        assert "emptyDir" in volume, volume
        return {}, 0

    def _give_to_group(self, path, mode):
        os.chown(path, 0, self._group)
        path.chmod(mode)

    def _secret(self, name, is_optional):
        response = self._plane.api.get(f"{self._namespace}/secrets/{name}")
        if response.status_code == 404 and is_optional:
            return {}
        data = response.raise_for_status().json()["data"]
        return {key: base64.b64decode(text).decode() for key, text in data.items()}

    def _environment(self, container):
        image = {name: text for name, text in dockerfile.environment().items() if name not in _PATHS_OF_THE_IMAGE}
        environment = self.host.environment | _SMALL_OBJECT_STORE | image
        del environment["RAY_AUTH_TOKEN"]  # The pod must get its own.
        environment |= {"KUBERNETES_SERVICE_HOST": self._plane.host.address, "KUBERNETES_SERVICE_PORT_HTTPS": "6443"}
        for source in container.get("envFrom", []):
            environment |= self._secret(source["secretRef"]["name"], source["secretRef"].get("optional"))
        for variable in container.get("env", []):
            match variable.get("valueFrom"):
                case {"fieldRef": {"fieldPath": path}}:
                    environment[variable["name"]] = self._field(path)
                case {"secretKeyRef": source}:
                    if secret := self._secret(source["name"], source.get("optional")):
                        environment[variable["name"]] = secret[source["key"]]
                case _:
                    environment[variable["name"]] = _expand(variable.get("value", ""), environment)
        return environment

    def _field(self, path):
        if path == "status.podIP":
            return self.host.address
        if label := re.fullmatch(r"metadata\.labels\['(.+)'\]", path):
            return self._metadata["labels"][label[1]]
        return self._metadata[path.removeprefix("metadata.")]

    def start(self, container, log):
        """Start one of the pod's containers, with its output appended to the file `log`."""
        environment = self._environment(container)
        uid = self._spec["securityContext"]["runAsUser"]
        gid = uid if uid == dockerfile.user() else 0  # A UID that the image does not know gets the root group.
        as_user = ["setpriv", f"--reuid={uid}", f"--regid={gid}", f"--groups={self._group}", "--no-new-privs"]
        as_user += ["env", "-i", "-C", WORKDIR, *(f"{name}={text}" for name, text in environment.items())]
        steps = []
        for mount in container.get("volumeMounts", []):
            source = f"{self._volumes[mount['name']]}/{mount.get('subPath', '')}"
            if mount["mountPath"] != "/dev/shm":  # Every host has its own.
                options = "ro" if mount.get("readOnly") else "rw"
                steps.append(f"test -d {source} || install -d -m 2775 {source}")
                steps.append(f"mount -n --bind -o {options},X-mount.mkdir {source} {mount['mountPath']}")
        words = [_expand(word, environment) for word in container["command"] + container.get("args", [])]
        steps.append(f"exec {shlex.join(as_user + words)}")
        own_pids = [] if self._spec.get("shareProcessNamespace") else ["--pid", "--mount-proc"]
        parent = self.host.popen(["unshare", "--mount", "--fork", *own_pids, "bash", "-ec", "\n".join(steps)], log)
        return Container(parent, as_user)


def _expand(text, environment):
    """Replace each $(NAME) that names a variable, as Kubernetes does in commands and in later variables."""
    return re.sub(r"\$\((\w+)\)", lambda found: environment.get(found[1], found[0]), text)


class Container:
    """A started container."""

    def __init__(self, parent, as_user):
        self._parent = parent
        self._as_user = as_user
        wait_for(lambda: self._first_process() or self.exit_code() is not None, 60, 0.05)

    def _first_process(self):
        with suppress(psutil.NoSuchProcess, ValueError):
            (unshare,) = psutil.Process(self._parent.pid).children()
            (first,) = unshare.children()
            return first
        return None

    def exit_code(self):
        """Return the exit code, or None while the container runs."""
        code = self._parent.poll()
        return 128 - code if code and code < 0 else code

    def runs(self, title):
        """Return whether the command line of one of the container's processes contains this text."""
        first = self._first_process()
        for process in first.children(recursive=True) if first else ():
            with suppress(psutil.NoSuchProcess):
                if title in " ".join(process.cmdline()):
                    return True
        return False

    def send_signal(self, number):
        """Signal the container's first process. The kernel ends all others with it."""
        with suppress(psutil.NoSuchProcess):
            if first := self._first_process():
                first.send_signal(number)

    def execute(self, words, timeout_s):
        """Run a program inside, like `kubectl exec`, and return its result. It fails if the container has ended."""
        if not (first := self._first_process()):
            return subprocess.CompletedProcess(words, 1, "", "the container has ended")
        enter = ["nsenter", f"--target={first.pid}", "--net", "--mount", "--uts", "--ipc", "--pid"]
        limit = ["timeout", f"--signal={signal.SIGKILL}", str(timeout_s)]
        command = [*enter, *self._as_user, *limit, *words]
        return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, start_new_session=True)
