"""Tests that the lock around the video model counts, for each thread, only the time in which that thread held it."""

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

from magicid.clips import model_lock


def test_time_after_an_early_release_and_other_threads_time_are_not_counted(monkeypatch):
    now = 0
    lock = model_lock.ModelLock()
    monkeypatch.setattr(model_lock, "time", SimpleNamespace(perf_counter=lambda: now))
    with lock, ThreadPoolExecutor(1) as other:
        now = 20
        lock.release()
        other.submit(lock.acquire).result()
        now = 27
        other.submit(lock.release).result()
        assert other.submit(lambda: lock.held_seconds).result() == 7
    assert lock.held_seconds == 20
