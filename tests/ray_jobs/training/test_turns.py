"""The training queue: which identity a worker gets next, and what happens when a worker dies.

The second argument of `Turns` is the number of attempts per training. Calling `begin` again for the same worker
simulates its restart after a crash. `report_progress` returns whether the training must stop.
"""

from __future__ import annotations

import pytest

from ray_jobs.training.turns import STOPPED, ReplacedError, Training, Turns

ADA, BO, CY = (Training(name, "sft", 10) for name in ("ada", "bo", "cy"))


def begin(turns: Turns, worker: str) -> Training | None:
    """Start a worker and return its first training."""
    return turns.next(worker, again=True) if turns.begin(worker) else None


def test_each_identity_is_assigned_once() -> None:
    turns = Turns([ADA, BO, CY], 2)
    assert (begin(turns, "1"), begin(turns, "2")) == (ADA, BO)
    turns.end("1", "ada")
    assert turns.next("1", again=False) == CY
    turns.end("1", "ada", "another of its workers is late")
    turns.end("2", "bo", "no examples")
    assert turns.next("2", again=False) is None
    turns.end("1", "cy")
    assert begin(turns, "3") is None, "nobody is left, and no model is loaded for it"
    view = turns.view()
    assert ({name: outcome.error for name, outcome in view.ended.items()}, view.held, view.waiting, view.problem) == (
        {"ada": "", "bo": "no examples", "cy": ""},
        {},
        0,
        "",
    )


def test_a_restarted_worker_resumes_its_identity_until_the_attempts_are_used_up() -> None:
    turns = Turns([ADA, BO], 2)
    assert begin(turns, "1") == ADA
    for step in (5, 8):  # an attempt that made progress is not counted
        turns.report_progress("1", step, {})
        assert begin(turns, "1") == ADA
        assert turns.view().held["ada"].tries == 1
    assert begin(turns, "1") == ADA
    assert begin(turns, "1") == BO
    ended = turns.view().ended["ada"]
    assert (ended.error, ended.tries) == ("given up after 2 tries: the process died each time", 2)


def test_only_the_process_that_registered_last_works_under_a_name() -> None:
    turns = Turns([ADA, BO], 2)
    turns.begin("1", "old")
    assert turns.next("1", again=True, registration="old") == ADA
    turns.report_progress("1", 3, {}, "old")
    turns.begin("1", "new")
    turns.begin("2", "unrelated")
    with pytest.raises(ReplacedError):
        turns.report_progress("1", 7, {}, "old")
    with pytest.raises(ReplacedError):
        turns.next("1", again=False, registration="old")
    with pytest.raises(ReplacedError):
        turns.end("1", "ada", registration="old")
    with pytest.raises(ReplacedError):
        turns.end_out_of_memory("1", "ada", "no memory", "old")
    assert (turns.view().held["ada"].step, turns.view().waiting) == (3, 1)
    assert turns.next("1", again=True, registration="new") == ADA


def test_the_error_of_the_last_attempt_is_reported() -> None:
    turns = Turns([ADA], 1)
    assert begin(turns, "1") == ADA
    turns.report_retryable_error("1", "ada", "no room")
    assert turns.next("1", again=True) is None
    assert turns.view().ended["ada"].error == "given up after 1 tries: no room"


def test_a_model_that_cannot_be_loaded_ends_the_stage_without_failing_an_identity() -> None:
    turns = Turns([ADA], 2)
    assert [turns.begin("1") for _ in range(3)] == [True, True, False]
    view = turns.view()
    assert (view.waiting, view.ended, "when it loaded the model" in view.problem) == (1, {}, True)


def test_a_stopped_training_never_starts_or_ends_at_its_next_report() -> None:
    turns = Turns([ADA, BO, CY], 2)
    assert begin(turns, "1") == ADA
    assert not turns.report_progress("1", 1, {})
    turns.stop(["ada", "bo"])
    assert turns.report_progress("1", 2, {})
    assert begin(turns, "1") == CY, "a worker that died meanwhile does not resume it"
    assert not turns.report_progress("1", 1, {})
    assert {name: outcome.error for name, outcome in turns.view().ended.items()} == {"ada": STOPPED, "bo": STOPPED}


def test_each_worker_expects_its_part_of_the_waiting_trainings() -> None:
    turns = Turns([ADA, BO, CY], 2)
    begin(turns, "1")
    assert turns.waiting_per_worker() == 2
    begin(turns, "2")
    assert turns.waiting_per_worker() == 0.5
