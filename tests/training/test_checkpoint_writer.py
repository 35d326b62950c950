"""The limits by which a checkpoint is due and is written in the background."""

import threading
from types import SimpleNamespace
from unittest import mock

import pytest

from magicid.errors import StorageError
from magicid.training import _checkpoint_writer


@pytest.fixture
def clock(monkeypatch):
    """A clock that does not start at zero, and whose `now` the test sets."""
    clock = SimpleNamespace(now=7000.0)
    monkeypatch.setattr(_checkpoint_writer, "monotonic", lambda: clock.now)
    return clock


@pytest.mark.parametrize(("second_step_s", "is_due"), [(115, False), (115.25, True), (400, True)])
def test_a_checkpoint_is_due_if_another_such_step_would_end_after_five_minutes(clock, second_step_s, is_due):
    writer = _checkpoint_writer.CheckpointWriter()
    clock.now += 70
    assert not writer.is_due()
    clock.now += second_step_s
    assert writer.is_due() is is_due


@pytest.mark.parametrize(
    ("interval_s", "at_once", "overlaps"),
    [(9.5, False, False), (10, False, True), (7500, False, True), (90, True, False)],
)
def test_a_write_overlaps_the_steps_only_ten_seconds_after_the_previous_one(clock, interval_s, at_once, overlaps):
    writer = _checkpoint_writer.CheckpointWriter()
    threads = []
    with writer.in_background():
        clock.now += interval_s
        writer.write(lambda: threads.append(threading.current_thread()), at_once=at_once)
    assert (threads != [threading.current_thread()]) is overlaps


def test_a_failed_last_write_is_logged(clock, caplog):
    writer = _checkpoint_writer.CheckpointWriter()
    with writer.in_background():
        clock.now += 60
        writer.write(mock.Mock(side_effect=StorageError("the disk is full", "free it")), at_once=False)
    assert "the last checkpoint was not written: the disk is full" in caplog.text
