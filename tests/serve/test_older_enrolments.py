"""The endpoint understands the failures and cancellations that an earlier version left in a run."""

from types import SimpleNamespace
from unittest.mock import Mock

from magicid.runs import commands, ledger
from magicid.runs.directory import Run
from serve.enrolment import progress
from serve.enrolment.reconciler import Reconciler

NAME = "enrolled-" + "1" * 16


def test_a_failure_without_a_code_still_names_the_unusable_photos(tmp_path):
    writer = ledger.Ledger(Run(str(tmp_path)), 1, every_s=0)
    writer.update(NAME, owner="a", state=ledger.FAILED, stage="check", problem="0 usable photos: f00.png is blurred")
    writer.close()
    photos = [SimpleNamespace(name="beach", uri="uploads/f00.png"), SimpleNamespace(name="park", uri="uploads/b.png")]
    code, message = progress._failure(writer.records[NAME], photos)
    assert code == "photos_unusable"
    assert "Replace beach, then" in message


def test_a_cancellation_that_only_removed_the_row_is_sent_once(tmp_path):
    run = Run(str(tmp_path))
    writer = ledger.Ledger(run, 1, every_s=0)
    writer.update(NAME, owner="a", state=ledger.WAITING)
    writer.close()
    reconciler = Reconciler(Mock(), Mock(), run, Mock(), max_attempts=1, catalog_s=0)
    closed = SimpleNamespace(identity_id=NAME, is_open=False, in_queue=False, status="cancelled", revision=1)
    for _ in range(2):
        reconciler._update_queue(closed, writer.records[NAME], None)
    assert [(each.action, each.revision) for each in commands.pending(run)] == [(commands.CANCEL, 1)]
