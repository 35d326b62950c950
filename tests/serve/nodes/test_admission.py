"""The rules of the endpoint's node check. Each node is a working folder, and the Ray head's store is a dict.

A Ray Serve process may work only if its node has the right release and models, and shares the database ("data"), the
videos ("clips") and the adapters ("run"). The first API process becomes the leader and writes markers into these
stores, which later processes must find. `attempt` checks once and returns whether the node passed. `lead` renews the
markers after 60 s, or after 5 s while a process waits. "Engine" is the video model's deployment.
"""

import shutil
import threading
from types import SimpleNamespace

import pytest

from magicid import recipe, storage
from magicid.adapters import certificates
from magicid.errors import StorageError
from magicid.models import locations
from magicid.operations._node_check import SharedFolder
from magicid.operations._node_check.folders import MARKERS
from magicid.runs.directory import Run
from magicid.version import VERSION
from serve.nodes import admission, registry
from serve.nodes.checks import NodeChecks
from serve.nodes.roles import ROLES
from serve.settings import ServeSettings
from tests.hosts import wait_for

DEMO = recipe.load("demo")


class Cluster:
    def __init__(self, folder, monkeypatch):
        self.folder = folder
        self.now = 0
        self.dead = set()
        self._monkeypatch = monkeypatch
        entries = {}

        def put(key, value, overwrite=True):
            exists = key.encode() in entries
            if overwrite or not exists:
                entries[key.encode()] = value.encode()
            return exists

        store = SimpleNamespace(
            _internal_kv_put=put,
            _internal_kv_get=lambda key: entries.get(key if isinstance(key, bytes) else key.encode()),
            _internal_kv_del=entries.pop,
            _internal_kv_list=lambda prefix: [key for key in list(entries) if key.decode().startswith(prefix)],
        )
        monkeypatch.setattr(registry, "internal_kv", store)
        monkeypatch.setattr(registry, "is_actor_alive", lambda name: name not in self.dead)
        monkeypatch.setattr(admission, "time", SimpleNamespace(monotonic=lambda: self.now))
        self.failures = registry.Registry("old").failures

    def process(self, deployment, node, *, own="", release=VERSION, endpoint="old", **values):
        """Return a process on a node that shares every folder except `own`."""
        home = self.folder / node
        home.mkdir(exist_ok=True)
        for name in {"data", "clips", "run"} - {own}:
            self.share(node, name)
        values = {"recipe": "demo", "data": str(home / "data"), "clips": "clips", "adapters": "run"} | values
        self._monkeypatch.chdir(home)
        checks = NodeChecks(ServeSettings(**values), node)
        process = admission.Admission(node, ROLES[deployment], release, checks, registry.Registry(endpoint))

        def on_node(method):
            self._monkeypatch.chdir(home)
            return method()

        return SimpleNamespace(attempt=lambda: on_node(process.attempt), lead=lambda: on_node(process.lead))

    def share(self, node, name):
        (self.folder / name).mkdir(exist_ok=True)
        shutil.rmtree(self.folder / node / name, ignore_errors=True)
        (self.folder / node / name).symlink_to(self.folder / name)

    def start_api(self, node="api", **values):
        api = self.process("Api", node, **values)
        assert api.attempt()
        api.lead()
        return api

    def failure_of(self, process):
        """Return the failure that the process on the node "late" reports after the grace period of 10 s."""
        assert not process.attempt()
        self.now += 10
        assert not process.attempt()
        ((failure, cause),) = self.failures().items()
        assert "node late" in cause
        return failure


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    return Cluster(tmp_path, monkeypatch)


def with_copied_model(folder, key, location):
    shutil.copytree(locations.resolve(location), folder / "model")
    (folder / "copy.toml").write_text(DEMO.with_overrides({key: str(folder / "model")}).to_toml())
    return str(folder / "copy.toml")


@pytest.mark.parametrize("deployment", ["Api", "Dispatcher", "Engine"])
@pytest.mark.parametrize(("own", "failure"), [("data", "node_database"), ("clips", "node_clips"), ("run", "node_run")])
def test_a_process_waits_until_its_node_shares_the_stores(cluster, deployment, own, failure):
    cluster.start_api()
    late = cluster.process(deployment, "late", own=own)
    assert cluster.failure_of(late) == failure
    cluster.share("late", own)
    assert late.attempt()
    assert not cluster.failures()


@pytest.mark.parametrize("deployment", ROLES)
def test_another_release_is_reported_until_its_process_ends(cluster, deployment):
    cluster.start_api()
    assert cluster.failure_of(cluster.process(deployment, "late", own="data", release="9.9.9")) == "node_release"
    assert f"{VERSION} instead of 9.9.9" in cluster.failures()["node_release"]
    assert not (cluster.folder / "late/data").exists(), "it must not migrate a database"
    cluster.dead.add("late")
    assert not cluster.failures()


@pytest.mark.parametrize("is_started", [False, True], ids=["empty run", "started run"])
def test_a_replica_with_another_model_passes_after_the_repair(cluster, tmp_path, is_started):
    if is_started:
        Run(str(tmp_path / "run")).open(DEMO, locations.base_sha256(DEMO))
    cluster.start_api()
    late = cluster.process("Engine", "late", recipe=with_copied_model(tmp_path, "backbone.path", DEMO.backbone.path))
    file = tmp_path / "model/transformer/config.json"
    file.write_text((original := file.read_text()) + " ")
    assert cluster.failure_of(late) == "node_model"
    file.write_text(original)
    assert late.attempt()


def test_the_recogniser_may_be_missing_but_not_different(cluster, tmp_path):
    file = with_copied_model(tmp_path, "rewards.identity", DEMO.rewards.identity)
    Run(str(tmp_path / "run")).open(recipe.load(file), "0" * 64, {"identity": str(tmp_path / "model")})
    assert cluster.process("PhotoCheck", "early", recipe=file).attempt()
    next((tmp_path / "model").rglob("*.onnx")).write_bytes(b"other weights")
    late = cluster.process("PhotoCheck", "late", recipe=file)
    assert cluster.failure_of(late) == "node_model"
    shutil.rmtree(tmp_path / "model")
    assert late.attempt()


def test_the_first_api_process_waits_for_its_certificate_and_for_the_runs_model(cluster, caplog):
    api = cluster.process("Api", "late", certificate="signing/certificate.pem", private_key="signing/key.pem")
    assert cluster.failure_of(api) == "node_certificate"
    assert "every node that runs the API" in caplog.text
    certificates.make_files(cluster.folder / "late/signing")
    storage.write_json(cluster.folder / "run/run.json", {"base_sha256": "0" * 64})
    assert cluster.failure_of(api) == "node_model"
    assert "node late has another model" in caplog.text


@pytest.mark.parametrize("part", ["transformer", "text_encoder"])
def test_the_first_api_process_waits_until_its_model_has_arrived_whole(cluster, tmp_path, part):
    api = cluster.process("Api", "late", recipe=with_copied_model(tmp_path, "backbone.path", DEMO.backbone.path))
    file = next((tmp_path / "model" / part).glob("*.safetensors"))
    weights = file.read_bytes()
    file.write_bytes(weights[:-1])
    (tmp_path / "model").rename(tmp_path / "arriving")
    assert cluster.failure_of(api) == "node_model"
    (tmp_path / "arriving").rename(tmp_path / "model")
    assert cluster.failure_of(api) == "node_model"
    file.write_bytes(weights)
    assert api.attempt()


def test_a_process_that_starts_waits_for_its_database(cluster, caplog):
    (file := cluster.folder / "data/records.sqlite").mkdir(parents=True)  # No file can be opened there.
    api = cluster.process("Api", "late")
    assert cluster.failure_of(api) == "node_database"
    assert "unable to open database file" in caplog.text
    file.rmdir()
    assert api.attempt()
    assert file.is_file()


def test_a_replica_that_starts_before_the_api_waits_without_a_failure(cluster):
    engine = cluster.process("Engine", "early")
    for cluster.now in (0, 1000):
        assert not engine.attempt()
    assert not cluster.failures()
    cluster.start_api()
    assert engine.attempt()


def test_a_copy_of_the_run_does_not_pass_and_markers_do_not_accumulate(cluster, tmp_path):
    api = cluster.start_api()
    shutil.copytree(tmp_path / "run", tmp_path / "late/run")
    cluster.now += 60
    api.lead()
    assert cluster.failure_of(cluster.process("Engine", "late", own="run")) == "node_run"
    assert [len(list((tmp_path / name / MARKERS).iterdir())) for name in ("run", "clips")] == [1, 1]


def test_the_leader_forgets_dead_processes(cluster):
    def stored_processes():
        return registry.internal_kv._internal_kv_list("magicid/old/processes/")

    api = cluster.start_api()
    assert cluster.process("Engine", "late").attempt()
    cluster.dead.add("late")
    assert len(registry.Registry("old").processes()) == 1
    assert len(stored_processes()) == 2
    cluster.now += 60
    api.lead()
    assert stored_processes() == [b"magicid/old/processes/api"]


def test_the_check_outlives_its_leader(cluster):
    cluster.start_api()
    engine = cluster.process("Engine", "gpu")
    assert engine.attempt()
    cluster.dead.add("api")
    assert cluster.process("Dispatcher", "other").attempt()
    late = cluster.process("Api", "late", own="data")
    assert cluster.failure_of(late) == "node_database"
    cluster.share("late", "data")
    shutil.rmtree(cluster.folder / "clips" / MARKERS)  # as after a restore
    assert not late.attempt()
    engine.lead()
    assert late.attempt()


def test_two_clusters_share_the_stores_during_an_upgrade(cluster):
    old = cluster.start_api()
    cluster.start_api("new-api", endpoint="new")
    assert cluster.process("Engine", "new-gpu", endpoint="new").attempt()
    (engine := cluster.process("Engine", "old-gpu")).attempt()
    assert not cluster.failures()
    cluster.now += 5
    old.lead()
    assert engine.attempt()


def test_a_read_only_run_is_recognised_by_its_description(cluster, monkeypatch):
    def mark_only_clips(setting, location, mark=SharedFolder.mark):
        if setting == "adapters":
            raise StorageError("the file system is read-only", "mount it again")
        return mark(setting, location)

    Run(str(cluster.folder / "run")).open(DEMO, locations.base_sha256(DEMO))
    monkeypatch.setattr(SharedFolder, "mark", mark_only_clips)
    cluster.start_api()
    assert cluster.process("Engine", "gpu").attempt()
    assert cluster.failure_of(cluster.process("Engine", "late", own="run")) == "node_run"


@pytest.mark.process_timing
def test_a_hanging_check_is_reported_until_it_passes(cluster, monkeypatch):
    cluster.start_api()
    may_respond = threading.Event()
    monkeypatch.setattr(admission, "TIME_LIMIT_S", 0.05)
    monkeypatch.setattr(NodeChecks, "check_clips", lambda *_: may_respond.wait(60))
    (attempt := threading.Thread(target=cluster.process("Dispatcher", "late").attempt)).start()
    assert wait_for(lambda: "node late got no response" in cluster.failures().get("node_clips", ""), 60, 0.01)
    may_respond.set()
    attempt.join()
    assert not cluster.failures()


def test_the_databases_time_limit_starts_after_the_imports(cluster, monkeypatch):
    events = []
    time_limit = admission.Admission._time_limit
    monkeypatch.setattr("serve.nodes.checks.import_module", events.append)
    monkeypatch.setattr(
        admission.Admission, "_time_limit", lambda *given: events.append(given[1]) or time_limit(*given)
    )
    cluster.start_api()
    assert events[:2] == ["serve.parts", "node_database"]
