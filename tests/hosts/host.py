"""One host, with its own address, name, processes, environment and disk."""

from __future__ import annotations

import ctypes
import os
import shlex
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from tests import offline_ray

ROOT = Path(__file__).resolve().parents[2]
SYSTEM_PATH = "/usr/local/bin:/usr/bin:/usr/sbin"
NAMESPACES = ("--net", "--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc")
PRIVATE_FOLDERS = ("srv", "tmp")  # /tmp is mounted last, because that hides the hosts' disks.
UNPRIVILEGED_ID = 65534  # The user `nobody` and the group `nogroup`.
ENVIRONMENT = {
    "HOME": "/srv/home",
    "LANG": "C.UTF-8",
    "COLUMNS": "200",
    "PATH": f"{Path(sys.executable).parent}:{SYSTEM_PATH}",
    "PYTHONPATH": str(ROOT),
    "PYTHONUNBUFFERED": "1",
    "OMP_NUM_THREADS": "1",
    "HF_HUB_OFFLINE": "1",
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "AWS_EC2_METADATA_DISABLED": "true",
}


def wait_for(condition: Callable[[], object], seconds: float, pause_s: float = 0.5) -> bool:
    """Return whether the condition became true in time."""
    end = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > end:
            return False
        time.sleep(pause_s)
    return True


def hold_namespaces(options: Sequence[str], steps: Sequence[str]) -> subprocess.Popen[str]:
    """Run shell commands in new namespaces, and keep those until the returned process's input is closed."""
    holder = subprocess.Popen(
        ["unshare", *options, "bash", "-ec", "\n".join([*steps, "(echo up; exec cat)", "exit"])],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env={"PATH": SYSTEM_PATH},
        start_new_session=True,
    )
    assert holder.stdout.readline() == "up\n", f"one of these commands failed: {steps}"
    return holder


def kill_child(parent: subprocess.Popen[bytes]) -> None:
    """Send SIGKILL only to the program that `Host.popen` started, and wait for its end."""
    if parent.poll() is None:
        with suppress(psutil.NoSuchProcess):
            for child in psutil.Process(parent.pid).children():
                child.kill()
    parent.wait()


class Host:
    """A host that can write only its own /srv, /tmp and /dev/shm, and the `shared` folders.

    Attributes:
        disk: The folder in which the test sees the host's /srv and /tmp.
        data: The folder in which the test sees /srv/data, where the host's commands run.
        environment: All environment variables of the commands that start from now on.
    """

    def __init__(self, name: str, address: str, disk: Path, shared: Sequence[Path]) -> None:
        self.name = name
        self.address = address
        self.disk = disk
        self.data = disk / "srv/data"
        self.environment = dict(ENVIRONMENT)
        for folder in ("tmp", "srv/home", "srv/data"):
            (disk / folder).mkdir(parents=True)
        offline_ray.prepare_home(disk / "srv/home")
        (disk / "tmp").chmod(0o1777)
        (disk / "hosts").touch()
        (disk / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")
        steps = [f"echo {name} >/proc/sys/kernel/hostname", "ip link set lo up", *self._mount_commands(shared)]
        self.holder = hold_namespaces(NAMESPACES, steps)
        self._holding_pids = {child.pid for child in psutil.Process(self.holder.pid).children(recursive=True)}

    def _mount_commands(self, shared: Sequence[Path]) -> list[str]:
        software = sorted({Path(folder).resolve() for folder in (ROOT, sys.prefix, sys.base_prefix)})
        mounts = [["-t", "tmpfs", "shm", "/dev/shm"]]
        for path, mode in (dict.fromkeys(software, "ro") | dict.fromkeys(shared, "rw")).items():
            target = self.disk / path.relative_to("/") if path.parts[1] in PRIVATE_FOLDERS else path
            mounts.append(["--rbind", "-o", f"{mode},X-mount.mkdir", str(path), str(target)])
        mounts += [["--bind", f"{self.disk}/{file}", f"/etc/{file}"] for file in ("hosts", "nsswitch.conf")]
        mounts += [["--rbind", f"{self.disk}/{folder}", f"/{folder}"] for folder in PRIVATE_FOLDERS]
        mounts.append(["-o", "remount,bind,ro", "/"])  # With `bind`, this changes only the host's own view.
        return [shlex.join(["mount", "--no-mtab", *arguments]) for arguments in mounts]

    def command(self, script: str) -> list[str]:
        """Return the command line that runs a shell script on this host."""
        pid = self.holder.pid
        enter = ["nsenter", f"--target={pid}", "-n", "-m", "-u", "-i", f"--pid=/proc/{pid}/ns/pid_for_children"]
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        return [*enter, "env", "-i", "-C", "/srv/data", *variables, "bash", "--norc", "-c", script]

    def run(self, script: str, *, check: bool = True, timeout: float = 900) -> subprocess.CompletedProcess[str]:
        """Run a shell script to its end. The result's `stdout` includes its error output."""
        result = subprocess.run(
            self.command(f"timeout --verbose --signal=KILL {timeout} bash --norc -c {shlex.quote(script)}"),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            start_new_session=True,
        )
        assert not (check and result.returncode), f"{self.name}: {script}\n{result.stdout[-6000:]}"
        return result

    def require_python_for_other_users(self) -> None:
        """Fail at once if only root can run Python here. Other users' services would otherwise time out much later."""
        as_nobody = f"setpriv --reuid={UNPRIVILEGED_ID} --regid={UNPRIVILEGED_ID} --clear-groups"
        # setpriv still has root's capabilities when it executes its command, so `env` starts Python without them.
        result = self.run(f"{as_nobody} env {shlex.quote(sys.executable)} -c pass", check=False)
        assert result.returncode == 0, (
            f"The user `nobody` cannot run {sys.executable}: {result.stdout.strip()}. Delete .venv, and run "
            "`make setup PYTHON=/path/to/python` with an interpreter outside root's home directory."
        )

    def start(self, script: str, name: str) -> Path:
        """Start a shell script in the background, and return its log."""
        self.run(f"setsid -f bash --norc -c {shlex.quote(script)} >/tmp/{name}.log 2>&1")
        return self.disk / f"tmp/{name}.log"

    def popen(self, arguments: Sequence[str], log: Path, **options: Any) -> subprocess.Popen[bytes]:
        """Start a program, and append its output to `log`. Return its parent, which ends with the same status."""
        with log.open("ab") as output:
            return subprocess.Popen(
                self.command(f"exec {shlex.join(arguments)}"),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
                **options,
            )

    def processes(self) -> dict[int, str]:
        """Return the command lines of the host's processes, by the process ids that the test sees."""
        namespace = os.readlink(f"/proc/{self.holder.pid}/ns/pid_for_children")
        found = {}
        for pid in set(psutil.pids()) - self._holding_pids:
            with suppress(OSError, psutil.Error):  # The process exited in the meantime.
                if os.readlink(f"/proc/{pid}/ns/pid") == namespace and (words := psutil.Process(pid).cmdline()):
                    found[pid] = " ".join(words).strip()
        return found

    def runs(self, title: str) -> bool:
        """Return whether the command line of one of the host's processes contains this text."""
        return any(title in line for line in self.processes().values())

    def files(self) -> list[Path]:
        """Return the regular files in all of the host's own folders, at the paths where the test sees them."""
        tops = (self.disk, f"/proc/{self.holder.pid}/root/dev/shm")
        paths = (Path(folder, name) for top in tops for folder, _, names in os.walk(top) for name in names)
        return [path for path in paths if path.is_file()]

    def kill(self, spared: Sequence[int] = ()) -> None:
        """Kill all processes but the `spared` ids. The host keeps its address and disk, and can start new ones."""
        while pids := self.processes().keys() - spared:
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.1)

    def socket(self) -> socket.socket:
        """Return a new TCP socket in this host's network, for use in the test's process."""

        def create() -> socket.socket:
            with open(f"/proc/{self.holder.pid}/ns/net") as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0, f"cannot enter {self.name}"
            return socket.socket()

        with ThreadPoolExecutor(1) as thread:  # Only this short-lived thread changes its namespace.
            return thread.submit(create).result()
