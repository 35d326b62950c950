"""The dispatcher's periodic work runs as often as it should, and no more often, because each run has a cost."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest

from magicid.operations.deletion import _late_files
from magicid.runs import charges
from serve import dispatcher
from serve.enrolment import reconciler, retraining
from serve.settings import ServeSettings
from tests.serve.enrolment_bench import Bench


@pytest.mark.parametrize(
    ("module", "function", "full_pass_s", "passes_at", "expected"),
    [
        (retraining, "queue_requested", 1000, (0, 59, 60, 119, 127), [0, 60, 127]),
        (charges, "pending", 1000, (0, 999, 1000, 1999, 2007), [0, 1000, 2007]),
        (_late_files, "request_again", 1, (0, 3599, 3600, 7199, 7207), [0, 3600, 7207]),
        (_late_files, "request_again", 1000, (0, 3999, 5000, 9000), [0, 5000, 9000]),
    ],
    ids=["queued retrainings", "the full pass", "late files", "late files in a large run"],
)
def test_the_reconciler_keeps_each_tasks_interval(
    tmp_path, monkeypatch, module, function, full_pass_s, passes_at, expected
):
    bench = Bench(tmp_path)
    start = float(int(bench.clock.now))
    seconds = []
    monkeypatch.setattr(module, function, lambda *_: seconds.append(bench.clock.now - start) or [])
    monkeypatch.setattr(reconciler, "full_pass_interval_s", lambda _: full_pass_s)
    monkeypatch.setattr(reconciler, "FULL_PASS_WAIT_S", 60)
    for second in passes_at:
        bench.clock.now = start + second
        bench.reconciler.reconcile()
    assert seconds == expected


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=1000.0)
    monkeypatch.setattr(dispatcher, "time", SimpleNamespace(monotonic=lambda: clock.now))
    return clock


@pytest.fixture
def idle_dispatcher(clock):
    jobs = mock.Mock(rarely_verified=mock.Mock(return_value=[]))
    jobs.open_work.return_value = SimpleNamespace(queued=0, in_progress=0, in_moderation=0)
    return dispatcher.Dispatcher(ServeSettings(), jobs, mock.AsyncMock(), lambda: None)


def test_the_dispatcher_polls_slowly_only_after_a_while_without_videos(idle_dispatcher, clock):
    def poll_interval_s(after_s, running=0):
        clock.now += after_s
        idle_dispatcher.jobs.open_work.return_value.in_progress = running
        with mock.patch.object(asyncio, "sleep", mock.AsyncMock()) as sleep:
            asyncio.run(idle_dispatcher._dispatch_and_rest())
        return dispatcher.POLL_S + sum(call.args[0] for call in sleep.call_args_list)

    quick = dispatcher.POLL_S
    slow = pytest.approx(dispatcher.IDLE_POLL_S)
    assert [poll_interval_s(dispatcher.IDLE_AFTER_S), poll_interval_s(1), poll_interval_s(5000)] == [quick, slow, slow]
    assert [poll_interval_s(1, running=1), poll_interval_s(1)] == [quick, quick]


def test_each_likeness_check_overlaps_the_previous_check_by_one_minute(idle_dispatcher, clock):
    for after_s in (0, 7, 200):
        clock.now += after_s
        idle_dispatcher.warn_of_low_likeness()
    assert [call.args[2] for call in idle_dispatcher.jobs.rarely_verified.call_args_list] == [None, 7 + 60, 200 + 60]
