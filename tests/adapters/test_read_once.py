"""Every reader of a published adapter transfers and hashes its weights once."""

from contextlib import contextmanager

import pytest

from benchmarks.host_work import recording_hashes, recording_requests
from benchmarks.memory_bucket import memory_bucket
from magicid import adapters, api, recipe, storage
from magicid.adapters import export, sharing
from magicid.runs.directory import Run
from magicid.videos._generation.adapter_loading import load_adapter
from tests.serve import people

READERS = {
    "verify": lambda run, ref, out: adapters.verify(ref.location),
    "export": lambda run, ref, out: export.export(run, "ada", f"{out}/ada.safetensors"),
    "load": lambda run, ref, out: load_adapter(ref.location, people.base_sha256(), people.backbone().transformer),
    "generate": lambda run, ref, out: api.generate(run, "ada", "a person nods", f"{out}/ada.mp4", device="cpu"),
    "push": lambda run, ref, out: sharing.push(run, "ada", f"{out}/copy"),
    "pull": lambda run, ref, out: sharing.pull(ref.location, f"{out}/other-run"),
}


@pytest.fixture
def run():
    with memory_bucket() as bucket:
        Run(f"{bucket.url}/run").open(recipe.load(people.RECIPE), people.base_sha256())
        yield f"{bucket.url}/run"


def random_weights():
    return adapters.to_bytes(people.random_lora(1), 4, 4)


def publish(run, weights):
    return adapters.publish(run, "ada", weights, adapters.AdapterManifest(people.base_sha256(), "", 4, 4))


@contextmanager
def counting(size):
    """Yield a dict that says afterwards how often weights of this size were read, written and hashed."""
    counts = {}
    with recording_requests() as requests, recording_hashes() as hashed:
        yield counts
    for name, method in (("read", "get_object"), ("written", "put_object")):
        moved = [each.size for each in requests if each.method == method and each.key.endswith(adapters.WEIGHTS_NAME)]
        counts[name] = sum(moved) / size
    counts["hashed"] = hashed.count(size)


@pytest.mark.parametrize("reader", READERS)
def test_a_cold_adapter_is_read_and_hashed_once(run, reader, tmp_path):
    ref = publish(run, random_weights())
    with counting(storage.file_size(ref.weights)) as counts:
        READERS[reader](run, ref, tmp_path)
    assert counts == {"read": 1, "written": 0, "hashed": 1}


def test_publishing_writes_and_hashes_the_weights_once(run):
    weights = random_weights()
    with counting(len(weights)) as counts:
        ref = publish(run, weights)
    assert counts == {"read": 0, "written": 1, "hashed": 1}
    assert adapters.read_verified(ref.location).data == weights
