"""The endpoint understands the failures and cancellations that an earlier version left in a run.

The ledger is the training job's record of each person's state. An earlier version's failure has a message but no error
code there. Its cancellation removed the person's row from the job's queue, but sent the job no command.
"""

import json
from types import SimpleNamespace
from unittest.mock import Mock

import pyarrow as pa
import pytest

from magicid import storage
from magicid.runs import commands, ledger
from magicid.runs.directory import Run
from serve.enrolment import progress
from serve.enrolment.reconciler import Reconciler

NAME = "enrolled-" + "1" * 16


@pytest.mark.parametrize("file", ["events-1-1.jsonl", "snapshot-1-1.parquet"])
def test_a_failure_without_a_code_still_names_the_unusable_photos(tmp_path, file):
    run = Run(str(tmp_path))
    problem = f"{NAME} has 1 usable photos, 3 are needed: {NAME}/f00d shows no face; {NAME}/beef: it is blurred"
    row = {"identity_id": NAME, "owner": "a", "state": "failed", "stage": "check", "problem": problem}
    if file.endswith(".jsonl"):
        storage.write_bytes(run.path("ledger", file), json.dumps(row).encode())
    else:
        storage.write_table(run.path("ledger", file), [row], pa.schema(dict.fromkeys(row, pa.string())))
    record = ledger.read(run)[NAME]
    ledger.Ledger(run, 2, every_s=0).close()
    assert ledger.read(run) == {NAME: record}, "the next job stores the code"
    uploads = {"beach": "f00d", "park": "cafe", "party": "beef"}
    photos = [SimpleNamespace(name=name, uri=f"uploads/{NAME}/{upload}") for name, upload in uploads.items()]
    code, message = progress._failure(record, photos)
    assert code == "photos_unusable"
    assert "Replace beach, party, then" in message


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
