"""The state machine allows only its transitions, is the ledger's only writer, and matches the manual's diagram.

The ledger holds one `Record` of each person's training. `transition` applies an event to it, and returns None if the
state does not allow that event. A revision is the number of a person's training, which rises when they are retrained.
"""

from __future__ import annotations

import pickle
import re
import time
from dataclasses import replace
from pathlib import Path

import pytest

from magicid.errors import MagicIDError, TooFewUsablePhotos
from magicid.runs import ledger, lifecycle
from magicid.runs.directory import Run
from magicid.runs.ledger import Ledger, Record

ROOT = Path(__file__).parents[2]
LISTED = lifecycle.Listed("team-a", priority=0, deadline=None, revision=1, at=1.0)


def after(*events: lifecycle.Event) -> Record | None:
    """Return ada's record after these events, skipping those that are not allowed."""
    record = None
    for event in events:
        record = lifecycle.transition("ada", record, event) or record
    return record


@pytest.mark.parametrize(
    "late",
    [
        lifecycle.Finished(4.0),
        lifecycle.Failed(MagicIDError("a", "b"), 4.0),
        lifecycle.Requeued(),
        LISTED,
        lifecycle.Started(4.0),
        lifecycle.Progressed("hpo", 1, 2),
    ],
)
def test_a_cancellation_outlasts_late_events_and_their_time_is_still_charged(late):
    cancelled = (LISTED, lifecycle.Started(2.0), lifecycle.Cancelled(3.0))
    assert after(*cancelled, late) == after(*cancelled)
    assert after(*cancelled, lifecycle.Charged({"sft": 5.0})).device_seconds == 5
    assert after(*cancelled, lifecycle.Retried()).state == lifecycle.WAITING


def test_no_event_but_a_listing_creates_a_record():
    assert after(lifecycle.Charged({"sft": 1.0}), lifecycle.Revised(2, 1.0), lifecycle.Published("v", 1, True)) is None


def test_a_failure_keeps_its_code_across_processes_until_the_person_is_queued_again():
    error = pickle.loads(pickle.dumps(TooFewUsablePhotos("too few", "replace them", ["s3://b/uploads/ada/1f"])))
    failed = after(LISTED, lifecycle.Failed(error, 2.0))
    assert (failed.state, failed.error_code, failed.unusable_photos) == ("failed", "photos_unusable", ["1f"])
    assert lifecycle.transition("ada", failed, lifecycle.Retried()) == after(LISTED)


def test_the_manual_lists_exactly_the_allowed_transitions():
    page = (ROOT / "docs/architecture.md").read_text().partition("| Event | Allowed in |")[2].partition("\n\n")[0]
    assert set(re.findall(r"^\| `(\w+)` \| (.+?) \| (\w+) \|", page, re.MULTILINE)) == {
        (event.__name__, ", ".join(sources), target)
        for event, (sources, target) in lifecycle.TRANSITIONS.items()
        if target
    }
    assert set(lifecycle.TRANSITIONS) == set(lifecycle.Event.__subclasses__())


def test_the_product_changes_records_only_through_events():
    files = [file for package in ("magicid", "ray_jobs", "serve") for file in (ROOT / package).rglob("*.py")]
    assert [file.name for file in files if re.search(r"(ledger|writer)\.update\(", file.read_text())] == []
    assert [file.name for file in files if re.search(r"\bLedger\(", file.read_text())] == ["customize.py"]


@pytest.mark.process_timing
def test_a_publication_does_not_wait_for_the_slow_writes_of_a_large_run(tmp_path, monkeypatch):
    monkeypatch.setattr(ledger, "_EVERY_S", 0.01)
    run = Run(str(tmp_path))
    writer = Ledger(run, 1, every_s=120)
    writer.apply("ada", LISTED)
    writer.apply("ada", lifecycle.Started(2.0))
    writer.flush()
    writer.apply("ada", lifecycle.Published("v", 1, promoted=True))
    deadline = time.monotonic() + 30
    while not ledger.read(run)["ada"].has_published and time.monotonic() < deadline:
        time.sleep(0.01)
    assert ledger.read(run)["ada"].has_published
    writer.close()


# No field has its default, so a test sees both what an event resets and what it keeps.
USED = Record(
    "ada", "team-b", stage="sft", done=3, total=9, priority=5, deadline=99, arrived=2, began=3, ended=4,
    attempts={"sft": 1}, seconds={"sft": 2, "check": 1}, failed_clips=2, problem="old", action="old", adapter="old",
    row_sha256="old", photos="old", revision=3, published_revision=2, promoted=False, error_code="old",
    unusable_photos=["old"], sft_fallback="old",
)  # fmt: skip
QUEUED = {
    "state": "waiting", "problem": None, "action": None, "error_code": "", "unusable_photos": [], "ended": None,
    "failed_clips": 0,
}  # fmt: skip
ANY = " ".join(lifecycle.STATES)
EFFECTS = [
    (LISTED, ANY, {"owner": "team-a", "priority": 0, "deadline": None}),
    (lifecycle.Requeued(), "waiting running done failed", QUEUED),
    (lifecycle.Retried(), "failed cancelled", QUEUED),
    (lifecycle.Revised(4, 7), ANY, QUEUED | {"revision": 4, "arrived": 7, "began": None, "stage": ""}),
    (lifecycle.Started(7), "waiting", {"state": "running", "stage": "check"}),
    (lifecycle.Finished(7), "running", {"state": "done", "stage": "publish", "ended": 7}),
    (lifecycle.Failed(MagicIDError("p", "a"), 7), "waiting running",
     {"state": "failed", "problem": "p", "action": "a", "error_code": MagicIDError.code, "ended": 7,
      "unusable_photos": []}),
    (lifecycle.Cancelled(7), "waiting running", {"state": "cancelled", "ended": 7}),
    (lifecycle.Progressed("hpo", 1, 2), "running", {"stage": "hpo", "done": 1, "total": 2}),
    (lifecycle.ClipFailed("p", "a"), "running", {"problem": "p", "action": "a", "failed_clips": 3}),
    (lifecycle.Planned(4), ANY, {"revision": 4}),
    (lifecycle.PhotosChecked("row", "stamps"), ANY, {"row_sha256": "row", "photos": "stamps"}),
    (lifecycle.Charged({"sft": 3, "hpo": 4}), ANY, {"seconds": {"check": 1, "sft": 5, "hpo": 4}}),
    (lifecycle.TrainingEnded("hpo", 2), ANY, {"attempts": {"sft": 1, "hpo": 2}}),
    (lifecycle.Previewed("v"), ANY, {"adapter": "v"}),
    (lifecycle.Published("v", 3, promoted=True), ANY,
     {"adapter": "v", "published_revision": 3, "promoted": True, "sft_fallback": "", "stage": "evaluation", "done": 0,
      "total": 0}),
]  # fmt: skip


@pytest.mark.parametrize(("event", "allowed", "changes"), EFFECTS, ids=[type(row[0]).__name__ for row in EFFECTS])
def test_an_event_changes_only_its_own_fields_in_the_states_that_allow_it(event, allowed, changes):
    for state in lifecycle.STATES:
        before = replace(USED, state=state)
        assert lifecycle.transition("ada", before, event) == (replace(before, **changes) if state in allowed else None)


def test_a_new_record_takes_its_revision_and_times_from_the_first_events():
    started = (replace(LISTED, revision=3), lifecycle.Started(2.0))
    assert after(*started) == Record("ada", "team-a", "running", "check", arrived=1.0, began=2.0, revision=3)
    assert not after(*started, lifecycle.Published("v", 2, True)).has_published
    assert after(*started, lifecycle.Published("v", 3, True)).has_published
