"""A Hypothesis state machine of random enrolments, trainings, withdrawals and deletions."""

from __future__ import annotations

import dataclasses
import errno
import json
import os
import shutil
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule
from starlette.testclient import TestClient

from magicid import adapters, storage
from magicid.errors import StorageError
from magicid.evaluation import report
from magicid.people.privacy import consent
from magicid.runs import lock
from ray_jobs.monitoring import summary
from ray_jobs.monitoring.accounts import Accounts
from serve.api import create_api
from serve.catalog import Catalog
from serve.enrolment.reconciler import FULL_PASS_S
from tests.lifecycle.faults import FailingListing, Killed
from tests.lifecycle.ledger_rows import rows_of
from tests.ray_jobs import instant
from tests.runs.declared import read_files
from tests.serve.endpoint import BASE, BASE_SHA256
from tests.serve.enrolment_bench import Bench, ok

RECIPE = instant.settings(fleet__manifest_s=30)
ANYONE = st.integers(0, 2)
STAGE = st.sampled_from(["sft", "hpo"])


@dataclass
class Person:
    """What must be true of one person.

    Attributes:
        outcome: The status that the person must have once a job has run undisturbed, or `deleted`.
        is_complete: Whether the endpoint has said that their deletion is complete.
    """

    identity: str
    outcome: str = "ready"
    is_complete: bool = False

    @property
    def url(self) -> str:
        return f"/v1/identities/{self.identity}"


@contextmanager
def denied(*calls: str) -> Iterator[None]:
    """Make these functions of `os` fail, as a disk does that denies them."""
    with ExitStack() as stack:
        for name in calls:
            stack.enter_context(patch.object(os, name, side_effect=PermissionError(errno.EACCES, "denied")))
        yield


@contextmanager
def in_another_process() -> Iterator[None]:
    """Hide the locks of this process. The other process gives up soon, because this one cannot continue meanwhile."""
    with patch.multiple(lock, _threads=threading.RLock(), _held=set(), WAIT_S=0.2):
        yield


class Enrolments(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.cleanup = ExitStack()
        self.folder = Path(self.cleanup.enter_context(tempfile.TemporaryDirectory()))
        self.bench = Bench(self.folder, training_attempts=1000, max_trainings=100)
        self.people: list[Person] = []
        self.changes = 0
        endpoint = self.bench.endpoint
        self.cleanup.callback(endpoint.database.close)
        self.cleanup.enter_context(patch("magicid.storage.connection._PAUSE_S", 0))
        other = dataclasses.replace(endpoint.parts, catalog=Catalog(endpoint.run, BASE, BASE_SHA256, refresh_s=0))
        apps = (endpoint.app, create_api(endpoint.settings, other))
        self.apis = [TestClient(app, headers=self.bench.a.headers, raise_server_exceptions=False) for app in apps]

    def teardown(self) -> None:
        with self.cleanup:
            if self.people:
                self.run_undisturbed()

    @initialize()
    def enrol_two_people(self) -> None:
        self.enrol()
        self.enrol()

    # ---- Clients and operators ------------------------------------------------------------------------------------

    @rule()
    def enrol(self) -> None:
        self.people.append(Person(self.bench.enrol(self.bench.a, f"person-{len(self.people)}")))

    @rule(number=ANYONE, has_new_photo=st.booleans())
    def train_again(self, number: int, has_new_photo: bool) -> None:
        person = self.person(number)
        if has_new_photo and not self.is_open(person):
            self.changes += 1
            ok(self.bench.a.put(f"{person.url}/photos/0.jpg", content=f"new photo {self.changes}"))
        ok(self.bench.a.post(f"{person.url}/train"))
        person.outcome = "ready"
        self.bench.reconcile()

    @rule(number=ANYONE)
    def cancel(self, number: int) -> None:
        person = self.person(number)
        if self.is_open(person):
            ok(self.bench.a.post(f"{person.url}/cancel"))
            person.outcome = "cancelled"
            self.bench.reconcile()

    @rule(number=ANYONE)
    def withdraw_and_grant_by_command(self, number: int) -> None:
        self.cancel(number)
        identity = self.person(number).identity
        consent.withdraw(self.bench.run.location, identity)
        consent.grant(self.bench.run.location, identity, "form-18, replaces the withdrawal of 5 March")
        self.train_again(number, has_new_photo=False)
        assert not self.bench.queue()[identity].denies_consent, "the job would reject a person who has consented"

    @rule(number=ANYONE, api=st.integers(0, 1), calls=st.sampled_from([(), ("unlink", "rmdir"), ("replace",)]))
    def delete(self, number: int, api: int, calls: tuple[str, ...]) -> None:
        """Delete a person while the disk denies some calls. The client repeats a request that has failed."""
        person = self.person(number)
        with denied(*calls):
            is_accepted = self.request_deletion(person, api)
        self.expire_leases()
        assert is_accepted or self.request_deletion(person, api)

    @rule()
    def delete_two_people_at_once(self) -> None:
        """The second API process deletes a person after the first has read the ledger, and before it writes it."""
        self.run_undisturbed()
        first = self.person(0)
        second = self.person(1)
        write = storage.write_bytes
        accepted = []

        def write_late(location: str, data: bytes) -> str:
            if "/ledger/" in str(location) and not accepted:
                accepted.append(False)
                with in_another_process():
                    accepted[0] = self.request_deletion(second, api=1)
            return write(location, data)

        with patch.object(storage, "write_bytes", write_late):
            assert self.request_deletion(first, api=0)
        assert accepted == [True] or self.request_deletion(second, api=1)

    # ---- The job --------------------------------------------------------------------------------------------------

    @rule()
    def run_undisturbed(self) -> None:
        """Let the job and the endpoint finish their work, and check every outcome."""
        self.run_job()
        for person in self.people:
            if person.outcome == "deleted":
                assert self.traces_of(person) == []
                again = self.bench.a.delete(person.url)
                assert again.status_code == 404 or again.json()["status"] == "complete"
            else:
                assert ok(self.bench.a.get(person.url))["status"] == person.outcome
                assert person.outcome != "ready" or adapters.served_version(self.bench.run.location, person.identity)

    @rule(number=ANYONE, stage=STAGE)
    def cancel_during_a_stage(self, number: int, stage: str) -> None:
        self.person(number)
        self.run_job(**{stage: lambda *_: self.cancel(number)})

    @rule(stage=STAGE)
    def fail_a_listing_of_the_queue(self, stage: str) -> None:
        listing = FailingListing("queue")
        self.enrol()
        with listing.installed():
            self.start_job(**{stage: listing.arm})
        self.run_undisturbed()

    @rule(stage=STAGE, is_killed=st.booleans())
    def delete_during_a_stage(self, stage: str, is_killed: bool) -> None:
        """Delete a person whose worker still writes afterwards. The driver may die right after that write."""
        self.enrol()
        person = self.people[-1]
        add_training = Accounts.add_training
        with ExitStack() as stack:

            def die(accounts: Accounts, name: str, *rest: object) -> None:
                if is_killed and name == person.identity and person.outcome == "deleted":
                    stack.enter_context(denied("replace", "link", "unlink", "rmdir"))
                    raise Killed
                add_training(accounts, name, *rest)

            stack.enter_context(patch.object(Accounts, "add_training", die))
            with suppress(*([Killed, StorageError] if is_killed else [])):
                self.start_job(**{f"{person.identity}/{stage}": lambda *_: self.request_deletion(person, api=0)})
        assert person.outcome == "deleted"
        self.expire_leases()

    @rule()
    def delete_while_the_report_is_built(self) -> None:
        """The driver writes a report, as an operator's job does, which it began before the deletion."""
        self.enrol()
        person = self.people[-1]

        def build(run, *_: object) -> str:
            page = " ".join(run.identity_ids())
            assert person.outcome == "deleted" or self.request_deletion(person, api=0)
            return page

        with patch.object(report, "build_report", build):
            instant.start("", Path(self.bench.run.location), RECIPE, report=summary.write_report)
        assert person.outcome == "deleted"
        self.reconcile()

    # ---- Invariants and helpers -----------------------------------------------------------------------------------

    @invariant()
    def nothing_is_left_of_a_person_whose_deletion_is_complete(self) -> None:
        for person in self.people:
            assert not person.is_complete or self.traces_of(person) == []

    def person(self, number: int) -> Person:
        """Return one of the people who are not deleted. There are always at least two of them."""
        while len(living := [person for person in self.people if person.outcome != "deleted"]) < 2:
            self.enrol()
        return living[number % len(living)]

    def is_open(self, person: Person) -> bool:
        return ok(self.bench.a.get(person.url))["status"] in ("queued", "training")

    def request_deletion(self, person: Person, api: int) -> bool:
        """Send DELETE to one of the API processes, and return whether it accepted the request."""
        response = self.apis[api].delete(person.url)
        assert response.status_code in (200, 503), response.text
        if response.status_code == 200:
            person.outcome = "deleted"
            person.is_complete = response.json()["status"] == "complete"
        return response.status_code == 200

    def start_job(self, **hooks) -> None:
        instant.start("", Path(self.bench.run.location), RECIPE, at=hooks)

    def run_job(self, **hooks) -> None:
        self.reconcile()
        self.start_job(**hooks)
        self.reconcile()

    def reconcile(self) -> None:
        for _ in range(2):  # An identity becomes ready in the pass after the one that sees its adapter.
            self.bench.reconcile(after_s=FULL_PASS_S)

    def expire_leases(self) -> None:
        """Let the leases run out that their processes could not release."""
        shutil.rmtree(self.bench.run.path("lock"), ignore_errors=True)
        for file in Path(self.bench.run.path("driver")).glob("beat-*.json"):
            file.write_text(json.dumps(json.loads(file.read_text()) | {"state": "released"}))

    def traces_of(self, person: Person) -> list[str]:
        files = read_files(self.bench.run.location)
        return [name for name, data in files.items() if person.identity in f"{name} {rows_of(name, data)}"]
