"""Tests the progress lines (rows) and messages that a training job prints.

`instant` runs the real driver with stubs for Ray and the models, and `Screen` captures the display on a simulated
clock. "sft" and "hpo" are the two training stages. A variant is a changed recipe that is trained only for comparison.
"""

import re
from dataclasses import replace
from types import SimpleNamespace

from magicid.errors import MagicIDError
from magicid.runs import ledger
from ray_jobs import customize
from ray_jobs.monitoring.job_rows import JobRows
from tests.ray_jobs import instant
from tests.ray_jobs.monitoring.screen import Screen


def log_of_job(folder, variant="", **options):
    screen = Screen()

    def drive(driver):
        with screen.display.for_variant(variant):
            customize._drive(replace(driver, display=screen.display))

    people = instant.manifest(folder, [instant.person("ada"), instant.person("bo")])
    instant.start(people, folder / "run", drive=drive, **options)
    return "\n".join(screen.lines())


def test_a_variant_names_its_rows_and_does_not_claim_to_be_served(tmp_path):
    log = log_of_job(tmp_path, "half", likeness=lambda _: 0.1)
    for name in ("check, 2 people", "trained clips, 2 people", "sft ada", "hpo bo", "evaluation, 2 people"):
        assert re.search(rf"^half: {name}: (\d+) of \1, took", log, re.MULTILINE), log
    assert re.search(r"trained ada@half: \w+, which is not served", log)
    assert "flagged adapter ada@half: the adapter does not resemble" in log
    assert not re.search("published|retrain", log)


def test_rejected_people_are_counted_apart(tmp_path):
    log = log_of_job(tmp_path, rejected_photos=MagicIDError("no face", "add photos"))
    assert log.count("check, 2 people: first failure: no face") == 1
    assert "check, 2 people: 0 of 2, 2 failed" in log


def test_a_trainings_row_names_its_round_its_wait_and_its_failure():
    screen = Screen()
    rows = JobRows(screen.display, SimpleNamespace(records={}), lambda: screen.now)
    # Each training is (person, round, steps).
    with rows.trainings("hpo", [("ada", 2, 10), ("bo", 2, 10)], gpus=1) as shown:
        shown.advance("ada", 1, {"loss": 0.5})
        shown.wait("waiting for a GPU")
        shown.end("ada", "the loss is not finite")
        assert screen.lines() == [
            "hpo ada, round 2: 1 of 10, running  loss 0.5",
            "hpo bo, round 2: 0 of 10, waiting for a GPU",
            "hpo ada, round 2: first failure: the loss is not finite",
            "hpo ada, round 2: 1 of 10, stopped  loss 0.5",
        ]


def test_a_large_run_has_one_row_with_its_failures_wait_and_time_left():
    screen = Screen()
    states = [ledger.DONE] * 7 + [ledger.FAILED] + [ledger.WAITING] * 16
    records = [
        ledger.Record(str(number), "a", state=state, ended=None if state == ledger.WAITING else 1200)
        for number, state in enumerate(states)
    ]
    rows = JobRows(screen.display, SimpleNamespace(records=records), lambda: screen.now)
    with rows.pool("trained clips", ["8"], 10) as row:
        for screen.now, reason in ((1200, ""), (1300, "waiting for a GPU")):
            row.wait(reason)
            rows.show_identities(records)
    assert screen.lines() == [
        "identities: 7 of 24, 1 failed, about 40 min left",
        "identities: 7 of 24, 1 failed, waiting for a GPU",
    ]
