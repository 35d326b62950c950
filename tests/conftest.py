"""Settings for all tests: their plugins and environment, and how Hypothesis draws examples."""

from __future__ import annotations

import atexit
import functools
import gc
import os
import ssl
from collections import Counter
from pathlib import Path

import pytest
import typer.main
from hypothesis import settings

from ray_jobs.runtime import local_paths
from tests import offline_ray, proxies

settings.register_profile("same", derandomize=True, deadline=None)  # Every run draws the same examples.
settings.load_profile("same")

RAY_SETTINGS = {
    # Ray lowers its workers' priority, so on a busy machine its own polling processes would starve them.
    "RAY_worker_niceness": "0",
    # Ray would start an idle worker for each logical CPU, which a job with its own environment cannot even use.
    "RAY_enable_worker_prestart": "0",
    "RAY_prestart_worker_first_driver": "0",
    # At Ray's default intervals, these background loops take a large share of two cores.
    "REPORTER_UPDATE_INTERVAL_MS": "30000",
    "METRICS_RECORD_INTERVAL_S": "60",
    "LOG_NAME_UPDATE_INTERVAL_S": "10",
    "RAY_LOG_MONITOR_MANY_FILES_THRESHOLD": "0",
    "RAY_SERVE_CONTROL_LOOP_INTERVAL_S": "0.3",
    "RAY_SERVE_METRICS_EXPORT_INTERVAL_MS": "2000",
}
for name, value in RAY_SETTINGS.items():
    os.environ.setdefault(name, value)
os.environ.pop("SLURM_JOB_ID", None)  # The tests' clusters are not the Slurm job in which pytest may run.
proxies.keep_only_for_downloads()
local_paths.shorten_temp_folders()  # Browsers, databases and fork servers create sockets there.
offline_ray.configure_process()

pytest_plugins = ["tests.named_files", "tests.scheduling", "tests.timing"]
if os.environ.get("STRICT_SKIPS"):
    pytest_plugins.append("tests.strict_skips")

# The simulated GPU needs a C++ compiler and changes torch for the whole process, so it is collected only by name.
collect_ignore = ["simulated_gpu"]

LONG_TEST_KEYWORDS = ("slow", "distributed", "studies", "soak", "kubernetes", "slurm", "simulated_gpu")


@pytest.fixture(scope="session", autouse=True)
def without_fsync():
    """Skip the wait for the disk, because no test cuts the power. `test_power_loss.py` records the flushes."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", lambda _: None)
        yield


@pytest.fixture(scope="session", autouse=True)
def without_waiting_for_outages():
    """Let an injected outage fail at once. Tests of the retries set their own limit."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("magicid._faults.OUTAGE_S", 0)
        yield


@pytest.fixture(scope="session", autouse=True)
def with_cached_commands():
    """Build each command line's parser once. Typer's test runner would build all commands again for every call."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("typer.testing._get_command", functools.cache(typer.main.get_command), raising=False)
        yield


@pytest.fixture(scope="session", autouse=True)
def with_cached_certificates():
    """Parse each bundle of CA certificates once. Callers share the resulting context, so they must not modify it.

    httpx otherwise parses the bundle for every client, even for plain HTTP.
    """
    create_context = ssl.create_default_context
    contexts_by_bundle = {}

    def create_or_share_context(*arguments, **options):
        if arguments or options.keys() != {"cafile"} or not os.path.isfile(options["cafile"] or ""):
            return create_context(*arguments, **options)
        bundle = Path(options["cafile"]).read_bytes()
        if bundle not in contexts_by_bundle:
            contexts_by_bundle[bundle] = create_context(**options)
        return contexts_by_bundle[bundle]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ssl, "create_default_context", create_or_share_context)
        yield


@pytest.fixture(scope="session", autouse=True)
def without_inherited_malloc_settings():
    """Keep the malloc settings of `make test` from child processes, whose memory some tests measure."""
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("MALLOC_TRIM_THRESHOLD_", raising=False)
        patch.delenv("MALLOC_MMAP_THRESHOLD_", raising=False)
        yield


@pytest.fixture
def network(tmp_path):
    """Yield a network for separate hosts, which share only `tmp_path`."""
    from tests.hosts import Network

    with Network(tmp_path) as network:
        yield network


@pytest.fixture(scope="module", autouse=True)
def restored_environment():
    """Keep the variables that a job's code sets for its process, such as CUDA_VISIBLE_DEVICES, from later files."""
    before = dict(os.environ)
    yield
    for name in os.environ.keys() - before.keys():
        del os.environ[name]
    os.environ.update(before.items() - os.environ.items())


@pytest.fixture(scope="module", autouse=True)
def with_earlier_objects_frozen():
    """Exclude the imports and caches of earlier files from garbage collections, which would otherwise keep growing."""
    gc.collect()
    gc.freeze()


def pytest_collection() -> None:
    """Pause the garbage collector, which would scan the objects of torch and the other libraries many times."""
    gc.disable()


def pytest_collection_finish() -> None:
    """Exclude the imported libraries from later collections, each of which would otherwise take up to a second."""
    gc.freeze()
    gc.enable()


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Raise the garbage collector's threshold from Python's default of 2,000 new objects.

    For most quick tests, the `gc.collect()` before each file is enough. Long tests get a lower threshold than quick
    ones, because they can leave large arrays in reference cycles.
    """
    is_long = any(keyword in item.keywords for keyword in LONG_TEST_KEYWORDS)
    gc.set_threshold(50_000 if is_long else 1_000_000)


def pytest_unconfigure() -> None:
    # Triton would report its frozen objects as leaks. They stay frozen during pytest's own last collections.
    atexit.register(gc.unfreeze)
    gc.enable()


def pytest_terminal_summary(terminalreporter) -> None:
    """Print one line for each reason for skipping tests. pytest's own `-rs` would print one for each test."""
    reasons = Counter(report.longrepr[2] for report in terminalreporter.stats.get("skipped", []))
    for reason, count in reasons.most_common():
        terminalreporter.write_line(f"{count} skipped: {reason.removeprefix('Skipped: ')}", yellow=True)
