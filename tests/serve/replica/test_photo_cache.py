"""A replica embeds a person's photos once, and keeps the embeddings only while they are current and permitted.

Each person has one photo that is filled with one number: in `run`, 1 for ada, 2 for bruno and 3 for carla. The fake
recogniser `Faces` returns that number as the embedding, and appends it to its list `photos`. `bench` has a real worker,
and `bench.create_job(1)` queues a video of "person-0".
"""

from dataclasses import replace

import numpy as np
import pytest

from magicid.errors import StorageError
from magicid.operations.deletion.sweep import erase_person
from magicid.people.manifests import ManifestRow
from magicid.people.privacy import permission
from magicid.runs.directory import Run, identity_uri
from magicid.schema import Identity
from magicid.storage import remove
from magicid.videos._generation import photo_cache
from magicid.videos._generation.likeness import Judge
from magicid.videos._generation.photo_cache import PhotoCache
from serve.replica import eviction
from tests.serve.endpoint import store_identity
from tests.serve.fake_face_reader import PHOTO, Faces
from tests.serve.fake_judge import RECIPE, job_of
from tests.serve.worker_bench import bench, models, until

__all__ = ["bench", "models"]


def enrol(run, name, value, **changes):
    store_identity(run, name, [np.full(PHOTO, value, np.uint8)])
    Run(run).write(identity_uri(name), [replace(Run(run).identity(name), **changes)], Identity)


def withdraw(run, name):
    permission.note(run, [ManifestRow(name, ["1.png"], consent="no")], RECIPE.identities)


@pytest.fixture
def run(tmp_path):
    for value, name in enumerate(("ada", "bruno", "carla"), 1):
        enrol(str(tmp_path), name, value)
    return str(tmp_path)


def test_photos_are_embedded_during_the_first_video_and_dropped_after_a_withdrawal(bench, monkeypatch):
    monkeypatch.setattr(eviction, "PERIOD_S", 0.05)
    enrol(bench.run, "person-0", 1)
    bench.restart(judge=(judge := Judge(Faces(), 0.5, bench.run, "frame")))
    bench.sampler.unpaused.clear()
    jobs = [bench.create_job(1), bench.create_job(1)]
    first = bench.take()
    until(lambda: judge.faces.photos)
    bench.sampler.unpaused.set()
    assert first.result(30) == bench.take().result(30) == "completed"
    assert all(bench.job_row(job).made.likeness is not None for job in jobs)
    judge.prepare(job_of("person-0"))  # another version of the adapter
    assert judge.faces.photos == [1]
    withdraw(bench.run, "person-0")
    until(lambda: not judge._cache._entries)


@pytest.mark.parametrize("change", [{"originals": ["new"]}, {"references": [[1.0]]}, {"owner": "team-b"}])
def test_new_photos_under_the_old_names_are_embedded_at_once(run, change):
    cache = PhotoCache(run, Faces())
    assert cache.embeddings("ada").item() == 1
    enrol(run, "ada", 9, **change)
    assert cache.embeddings("ada").item() == 9


@pytest.mark.parametrize("event", [erase_person, withdraw, lambda run, name: enrol(run, name, 9, originals=["new"])])
def test_an_idle_replica_drops_only_the_affected_person(run, event):
    cache = PhotoCache(run, Faces())
    for name in ("ada", "bruno"):
        cache.embeddings(name)
    event(run, "ada")
    cache.evict_stale()
    assert list(cache._entries) == ["bruno"]


def test_a_full_cache_drops_the_least_recently_used_person(run, monkeypatch):
    monkeypatch.setattr(photo_cache, "MAX_PEOPLE", 2)
    cache = PhotoCache(run, faces := Faces())
    for name in ("ada", "bruno", "ada", "carla", "ada", "bruno"):
        cache.embeddings(name)
    assert faces.photos == [1, 2, 3, 2]


def test_a_failed_read_is_not_cached(run):
    cache = PhotoCache(run, Faces())
    remove(Run(run).path(Run(run).identity("ada").photos[0]))
    with pytest.raises(StorageError):
        cache.embeddings("ada")
    enrol(run, "ada", 1)
    assert cache.embeddings("ada").item() == 1
