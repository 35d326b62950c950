"""Starts Ray's workers as forks of one process that has imported their libraries, so that hundreds fit on one machine.

Ray's scheduling is unchanged. The process that a raylet starts sends its arguments to the fork server, and then becomes
a `cat` that waits for the fork. Each of the two exits when the other does.
"""

from __future__ import annotations

import gc
import importlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_ADDRESS = "BENCHMARK_FORK_SERVER"
_WORKER = "default_worker.py"
_SITECUSTOMIZE = f"""
import os, sys
if "{_ADDRESS}" in os.environ and any(word.endswith("{_WORKER}") for word in sys.orig_argv):
    import _socket, json
    link = _socket.socket(_socket.AF_UNIX)
    link.connect(os.environ["{_ADDRESS}"])
    link.sendall(json.dumps([sys.orig_argv, dict(os.environ), os.getcwd()]).encode() + b"\\n")
    os.dup2(link.fileno(), 0)
    os.execv("/bin/cat", ["cat"])
"""


@contextmanager
def fork_server(folder: Path, models: str) -> Iterator[dict[str, str]]:
    """Run the server, and yield the environment variables with which a Ray node uses it. Its forks end with it.

    Args:
        models: the module whose function `install` prepares the server's process.
    """
    (folder / "sitecustomize.py").write_text(_SITECUSTOMIZE)
    address = folder / "forks"
    with (folder / "workers.log").open("w") as log:
        command = [sys.executable, "-m", __name__, str(address), models]
        server = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log, start_new_session=True)
    try:
        while not address.exists():
            if server.poll() is not None:
                raise RuntimeError(f"the fork server did not start: {Path(log.name).read_text()}")
            time.sleep(0.1)
        yield {_ADDRESS: str(address), "PYTHONPATH": os.pathsep.join([str(folder), os.environ["PYTHONPATH"]])}
    finally:
        server.communicate()


def _serve(address: str, models: str) -> None:
    """Fork a worker for each connection, until standard input is closed."""
    gc.disable()
    importlib.import_module("ray._private.workers.default_worker")
    importlib.import_module(models).install()
    gc.freeze()  # Otherwise, each fork's collector would copy the shared pages.
    gc.enable()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(address)
    listener.listen(512)
    while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
        link, _ = listener.accept()
        if not os.fork():
            listener.close()
            _become_worker(link)
        link.close()
    os._exit(0)


def _become_worker(link: socket.socket) -> None:
    from ray._private.workers import default_worker

    def exit_with_placeholder() -> None:
        link.recv(1)
        os._exit(1)

    try:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        os.setpgid(0, 0)
        words, environment, folder = json.loads(link.makefile().readline())
        os.chdir(folder)
        os.environ.update(environment)
        first = next(number for number, word in enumerate(words) if word.endswith(_WORKER))
        arguments = []
        for word in words[first + 1 :]:  # Ray's setup_worker.py would consume these two options.
            if word.startswith("--serialized-runtime-env-context="):
                os.environ.update(json.loads(word.partition("=")[2]).get("env_vars") or {})
            elif not word.startswith("--language="):
                arguments.append(word)
        threading.Thread(target=exit_with_placeholder, daemon=True).start()
        sys.argv = [words[first], *arguments]
        default_worker.initialize_default_worker(arguments)[1].main_loop()
    except Exception:  # The error goes to workers.log, because a fork must never return into the server's loop.
        traceback.print_exc()
    finally:
        os._exit(0)


if __name__ == "__main__":
    _serve(*sys.argv[1:])
