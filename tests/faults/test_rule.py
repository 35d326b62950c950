"""Tests that clip generators, scorers, trainers, batch actors and replicas all handle each cause of an error alike.

`worker(trial, people)` processes one item per entry of `people` with a stub model, and yields each item's error
message, or "" after a success. `trial.errors` holds the model's errors by item index, `trial.outages` the errors of the
next storage calls, and `trial.computed` the items that were started. Changing `trial.job` imitates a resubmitted job.
Each scenario ("row") below runs with every worker.
"""

import errno
import socket
from unittest import mock

import pytest
import torch

from magicid import _faults
from magicid._faults import BrokenProcess, EveryItemFails, Fault, fault_of, retry_outages
from magicid.errors import AdapterError, ModerationUnavailable, RewardError, StorageError
from magicid.videos._generation.request import NOT_VERIFIED, VideoRejected
from tests.faults.workers import WORKERS, Trial, replica, scorer

PEOPLE = ["ada", "bruno", "chidi", "dana", "emil"]
CUDA_ERROR = getattr(torch, "AcceleratorError", RuntimeError)


def caused(error, cause):
    error.__cause__ = cause
    return error


def outage():
    return caused(StorageError("the storage is unavailable", "wait"), ConnectionError())


def a_bad_item_fails_alone(worker, trial, caplog):
    trial.errors = {1: ValueError("a bad prompt")}
    problems = list(worker(trial, PEOPLE[:3]))
    assert [bool(problem) for problem in problems] == [False, True, False]
    assert ("generation_failed" if worker is replica else "a bad prompt") in problems[1]


def a_broken_process_takes_no_more_work(worker, trial, caplog, error=None):
    trial.errors = {1: error or CUDA_ERROR("CUDA error: an illegal memory access was encountered")}
    with pytest.raises((BrokenProcess, RuntimeError)) as raised:
        list(worker(trial, PEOPLE))
    assert trial.computed == [0, 1]
    assert f"GPU 5 of node {socket.gethostname()}" in f"{raised.value} {caplog.text}"
    trial.errors = {}
    assert not any(list(worker(trial, PEOPLE[:2]))), "a new process finishes the item"


def any_error_with_a_dead_device_is_the_gpus_fault(worker, trial, caplog):
    with mock.patch.object(_faults, "device_works", return_value=False):
        a_broken_process_takes_no_more_work(worker, trial, caplog, RuntimeError("words that no list contains"))


def an_outage_repeats_only_the_call(worker, trial, caplog):
    trial.outages = [outage() for _ in range(5)]
    assert list(worker(trial, PEOPLE[:2])) == ["", ""]
    assert (trial.computed, trial.outages) == ([0, 1], [])
    assert "the storage is unavailable; trying again" in caplog.text


def a_common_cause_stops_the_work_which_then_resumes(worker, trial, caplog):
    trial.errors = dict.fromkeys(range(len(PEOPLE)), ImportError("no encoder"))
    with pytest.raises(EveryItemFails, match="ImportError"):
        list(worker(trial, PEOPLE))
    assert set(trial.computed) == {0, 1, 2}
    trial.errors = {}
    trial.job = "second"
    assert not any(list(worker(trial, PEOPLE)))


def one_bad_adapter_stops_nothing(worker, trial, caplog):
    trial.errors = dict.fromkeys(range(4), AdapterError("the adapter is damaged", "publish it again"))
    assert [bool(problem) for problem in worker(trial, ["ada"] * 4 + ["bruno"])] == [True] * 4 + [False]


def rejections_stop_nothing(worker, trial, caplog):
    trial.errors = dict.fromkeys(range(4), VideoRejected("no clip passed", "change the seed", NOT_VERIFIED))
    assert [bool(problem) for problem in worker(trial, PEOPLE)] == [True] * 4 + [False]


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setattr(_faults, "OUTAGE_S", 60)
    monkeypatch.setattr(_faults, "_FIRST_PAUSE_S", 0)


@pytest.mark.parametrize("worker", WORKERS)
@pytest.mark.parametrize(
    "row",
    [
        a_bad_item_fails_alone,
        a_broken_process_takes_no_more_work,
        any_error_with_a_dead_device_is_the_gpus_fault,
        an_outage_repeats_only_the_call,
        a_common_cause_stops_the_work_which_then_resumes,
        one_bad_adapter_stops_nothing,
        rejections_stop_nothing,
    ],
)
def test_every_worker_follows_every_row(worker, row, tmp_path, caplog, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "5")
    row(worker, Trial(tmp_path), caplog)


@pytest.mark.parametrize("worker", [worker for worker in WORKERS if worker is not replica])
def test_three_bad_items_stop_a_job_only_once(worker, tmp_path):
    trial = Trial(tmp_path)
    trial.errors = dict.fromkeys(range(3), ValueError("a bad prompt"))
    with pytest.raises(EveryItemFails):
        list(worker(trial, PEOPLE))
    trial.job = "second"
    assert [bool(problem) for problem in worker(trial, PEOPLE)] == [True] * 3 + [False] * 2


@pytest.mark.parametrize(
    ("error", "fault"),
    [
        (caused(RewardError("RAFT failed", ""), CUDA_ERROR("CUDA error: launch failure")), Fault.PROCESS),
        (RuntimeError("CUDA error: uncorrectable ECC error encountered"), Fault.PROCESS),
        (CUDA_ERROR("CUDA error: out of memory"), Fault.SETUP),
        (RewardError("CUDA error: is how this prompt begins", ""), Fault.ITEM),
        (caused(StorageError("cannot write", ""), OSError(errno.ENOSPC, "")), Fault.SETUP),
        (caused(StorageError("cannot read", ""), FileNotFoundError()), Fault.ITEM),
        (ModerationUnavailable("status 500", ""), Fault.OUTAGE),
    ],
)
def test_an_errors_causes_decide(error, fault):
    assert fault_of(error) is fault


@pytest.mark.parametrize(
    ("result", "works"),
    [(torch.ones(2, 2), True), (torch.zeros(2, 2), False), (RuntimeError(), False), (torch.OutOfMemoryError(), True)],
)
def test_the_device_must_compute_correctly_but_may_be_full(result, works):
    with mock.patch("torch.cuda.is_initialized", return_value=True), mock.patch("torch.ones", side_effect=[result]):
        assert _faults.device_works() is works


def test_a_reward_that_works_may_fail_many_clips(tmp_path):
    trial = Trial(tmp_path)
    trial.errors = dict.fromkeys(range(1, 5), caused(RewardError("the reward failed", ""), ValueError("no hat")))
    assert [bool(problem) for problem in scorer(trial, PEOPLE)] == [False] + [True] * 4


def test_nested_retries_share_one_time_limit(monkeypatch):
    monkeypatch.setattr(_faults, "OUTAGE_S", 0.01)
    write = mock.Mock(side_effect=iter(outage, None))
    generate = mock.Mock(side_effect=lambda: retry_outages(write))
    with pytest.raises(StorageError):
        retry_outages(generate)
    assert generate.call_count == 1 < write.call_count
