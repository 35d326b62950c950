"""The state machine allows only its transitions, is the ledger's only writer, and matches the manual's diagram."""

from __future__ import annotations

import pickle
import re
import time
from pathlib import Path

import pytest

from magicid.errors import MagicIDError, TooFewUsablePhotos
from magicid.runs import ledger, lifecycle
from magicid.runs.directory import Run
from magicid.runs.ledger import Ledger, Record

ROOT = Path(__file__).parents[2]
LISTED = lifecycle.Listed("team-a", priority=0, deadline=None, revision=1, at=1.0)


def after(*events: lifecycle.Event) -> Record | None:
    record = None
    for event in events:
        record = lifecycle.transition("ada", record, event) or record
    return record


@pytest.mark.parametrize(
    "late",
    [lifecycle.Finished(4.0), lifecycle.Failed(MagicIDError("a", "b"), 4.0), lifecycle.Requeued(), LISTED,
     lifecycle.Started(4.0), lifecycle.Progressed("hpo", 1, 2)],
)  # fmt: skip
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
