"""Runs pytest in forks of a process that has imported the large libraries, which saves 15 seconds per run."""

import atexit
import functools
import gc
import importlib
import os
import resource
import shutil
import signal
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import hypothesis
import pytest

LIBRARIES = [
    "torch", "torchvision", "torch._dynamo", "peft", "cv2", "av", "scipy.stats", "pyarrow.parquet", "onnxruntime",
    "diffusers.pipelines.wan.pipeline_wan", "diffusers.pipelines.hunyuan_video.pipeline_hunyuan_video", "ray.data",
    "ray.serve", "ray.train.torch", "sqlalchemy", "alembic.command", "psycopg", "fastapi", "uvicorn", "httpx", "openai",
    "typer", "hypothesis.stateful", "schemathesis", "xdist.plugin",
]  # fmt: skip
IN_CI = "not distributed and not studies and not soak and not kubernetes and not slurm"
OPTIONS = ["-m", IN_CI, "-k", "not postgres", "--assert=plain", "--tb=line", "--timeout-method=thread"]
MAX_MEMORY_BYTES = 8 * 2**30
COLLECTION = "the collection"


class Selection:
    """A pytest plugin that runs only some tests, ends the process if one hangs, and notes which one failed."""

    def __init__(self, is_selected, limit_s, unfinished):
        self.is_selected = is_selected
        self.limit_s = limit_s
        self.unfinished = unfinished

    def pytest_configure(self):
        # Shrinking a failing example can take minutes.
        phases = [hypothesis.Phase.explicit, hypothesis.Phase.generate]
        hypothesis.settings.register_profile("mutants", hypothesis.settings.default, phases=phases)
        hypothesis.settings.load_profile("mutants")

    def pytest_collection_modifyitems(self, items):
        def needs_ray(item):
            return any(marker.args[0] in ("ray", "ray-2") for marker in item.iter_markers("xdist_group"))

        items[:] = [item for item in items if self.is_selected(item.nodeid) and not needs_ray(item)]

    def pytest_runtest_logstart(self, nodeid):
        self.unfinished.write_text(nodeid)
        signal.alarm(self.limit_s)  # Without a handler, this also ends a computation that never returns to Python.


def run_tests(folder, files, is_selected, limit_s, plugins=(), options=("-x",)):
    """Return None if the selected tests of `files` pass, and otherwise the last test that started, or `COLLECTION`.

    The tests may remove files only inside `folder`, which also receives pytest's output. Each has `limit_s` seconds.
    """
    _import_libraries()
    unfinished = folder / "unfinished.txt"
    unfinished.write_text(COLLECTION)
    temporary = folder / "tests"  # The path is short, because the tests create sockets below it.
    temporary.mkdir(exist_ok=True)
    sys.stdout.flush()
    if not (pid := os.fork()):
        try:
            _isolate(folder, temporary)
            signal.alarm(limit_s)
            code = pytest.main([*OPTIONS, *options, *files], [Selection(is_selected, limit_s, unfinished), *plugins])
            sys.stdout.flush()
            os._exit(0 if code == pytest.ExitCode.NO_TESTS_COLLECTED else code)
        finally:
            os._exit(1)
    try:
        _, status = os.waitpid(pid, 0)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)
        shutil.rmtree(temporary, ignore_errors=True)
    return unfinished.read_text() if status else None


def forbid_removals_outside(folder):
    """Keep this process from removing or renaming anything outside `folder`, because a mutant may compute any path."""

    def check(event, arguments):
        if event in ("os.remove", "os.rmdir", "os.rename", "shutil.rmtree"):
            for path in map(os.fsdecode, arguments[: 2 if event == "os.rename" else 1]):
                parent, name = os.path.split(path)
                if not Path(os.path.normpath(Path(parent).resolve() / name)).is_relative_to(folder):
                    raise PermissionError(f"{path} is outside {folder}")

    sys.addaudithook(check)


def _isolate(folder, temporary):
    os.setsid()
    log = os.open(folder / "pytest.log", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    os.dup2(log, sys.stdout.fileno())
    os.dup2(log, sys.stderr.fileno())
    os.environ["TMPDIR"] = tempfile.tempdir = str(temporary)
    resource.setrlimit(resource.RLIMIT_DATA, (MAX_MEMORY_BYTES, MAX_MEMORY_BYTES))
    # A cluster would start too slowly for each mutant, and its workers would escape the guard against removals.
    sys.modules["ray"].init = lambda *_, **__: pytest.skip("it needs Ray")
    forbid_removals_outside(folder)


@functools.cache
def _import_libraries():
    gc.disable()
    for library in LIBRARIES:
        importlib.import_module(library)
    gc.freeze()
    gc.enable()
    atexit.register(gc.unfreeze)  # Triton would report its frozen objects as leaks.
