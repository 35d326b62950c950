"""Random sequences of submit, withdraw, grant and delete, with kills, restarts, wrong clocks and damaged files.

No withdrawn or deleted person is trained or served, and other people's data does not change. The people's ids are the
run's own column, folder and state names. The expected results come from a small model (`Person`), and a person's data
is recognised by a marker in its content, so neither depends on the product's declaration of files.

`Driver` is the training job with stub models, which advances by one stage per step. Its `started` lists the people in
the running stage. Withdrawals and grants concern a person's consent, and a tombstone is the file that records a
deletion.
"""

from __future__ import annotations

import dataclasses
import json
import re
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest
from hypothesis import HealthCheck, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

from magicid import adapters, recipe, schema, storage
from magicid.adapters import refusals
from magicid.errors import AdapterError, IdentityError
from magicid.operations.deletion import sweep
from magicid.people import sending
from magicid.people.privacy import consent, permission
from magicid.runs import deletions, layout, ledger, tombstones
from magicid.runs.directory import Run, clip_uri
from magicid.utils import ids
from serve.catalog import Catalog
from serve.catalog.models import Refused, UnknownModel
from serve.records.tenants import Tenant
from tests.damage import damage
from tests.lifecycle.driver import BASE_SHA256, PROMPTS, STAGES, Driver, weights
from tests.lifecycle.faults import Faults, Killed
from tests.lifecycle.ledger_rows import rows_of
from tests.runs.declared import read_files

RECIPE = recipe.load("face-world", {"repository.trained_clips": 2, "identities.require_consent": True})
ADMIN = Tenant("root", admin=True, weight=1.0, max_open=1, requests_per_minute=1, grants=frozenset())
PEOPLE = 3

TABLES = (ledger.Record, schema.Identity, schema.Prompt, schema.Rejected, schema.Clip, consent.ConsentEvent)
COLUMN_NAMES = {field.name for table in TABLES for field in dataclasses.fields(table)} | {"id", "consent_status"}
FOLDER_NAMES = {word for kind in layout.RUN_FILES for word in re.findall(r"(?<![\w{])[a-z][\w-]*\w", kind.pattern)}
STATE_NAMES = {*ledger.STATES, *STAGES, "hpo", "granted", "withdrawn", "erased", "shared", "latest", "base"}
ID_LISTS = st.lists(
    st.one_of(*(st.sampled_from(sorted(names)) for names in (COLUMN_NAMES, FOLDER_NAMES, STATE_NAMES))).flatmap(
        lambda name: st.sampled_from([name, name.capitalize()])
    ),
    min_size=PEOPLE, max_size=PEOPLE, unique_by=ids.key,
)  # fmt: skip

# The consent cells of a manifest row. A file name must not reverse a withdrawal.
GRANTING = [{"consent_status": "granted", "consent": "form 17"}, {"consent": "2031-05-03"}, {"consent": "optout.pdf"}]
WITHDRAWING = [{"consent_status": "withdrawn", "consent": "form 17"}, {"consent": "no"}]
CELLS = st.sampled_from([*GRANTING, *GRANTING, *WITHDRAWING, None])  # None leaves the person out of the manifest.

ANYONE = st.integers(0, PEOPLE - 1)
SPELLING = st.sampled_from([str, str.upper])


def kill_within(writes: int) -> st.SearchStrategy[int | None]:
    """Draw the number of writes after which the process dies, or None if it does not."""
    return st.none() | st.integers(0, writes)


@dataclass
class Person:
    """What must be true of one person.

    Attributes:
        marker: The person's owner. It is in every photo, clip, weights file and row of theirs, and in no other data.
        is_gone: Whether a deletion has finished and no worker has written for the person since.
        version: The adapter version that was published last; None if there is none, or a fault has left that open.
    """

    id: str
    marker: str
    is_withdrawn: bool = False
    is_deleted: bool = False
    is_gone: bool = False
    version: str | None = None

    @property
    def is_denied(self) -> bool:
        return self.is_withdrawn or self.is_deleted


class Lifecycle(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.cleanup = ExitStack()
        self.faults = Faults()
        self.folder = Path(self.cleanup.enter_context(tempfile.TemporaryDirectory()))
        self.cleanup.enter_context(self.faults.installed())
        self.run = Run(str(self.folder / "run"))
        self.people = list[Person]()
        self.driver: Driver | None = None
        self.starts = self.imports = 0

    def teardown(self) -> None:
        self.cleanup.close()
        rows_of.cache_clear()

    @initialize(names=ID_LISTS, steps=st.integers(0, 2 * len(STAGES)))
    def start_a_run(self, names: list[str], steps: int) -> None:
        self.people = [Person(name, f"marker{number}") for number, name in enumerate(names)]
        self.run.open(RECIPE, BASE_SHA256)
        self.run.write("prompts.parquet", PROMPTS, schema.Prompt)
        storage.write_bytes(self.run.path(clip_uri("0" * 32, ".mp4")), b"a clip of the base model")
        for person in self.people:
            (self.folder / f"{person.marker}.png").write_text(person.marker)
        self.restart()
        self.submit([GRANTING[0]] * PEOPLE, str, None)
        self.drive(steps, None)

    # ---- Commands ---------------------------------------------------------------------------------------------

    @rule(cells=st.lists(CELLS, min_size=PEOPLE, max_size=PEOPLE).filter(any), spelling=SPELLING, kill=kill_within(4))
    def submit(self, cells: list[dict | None], spelling: Callable[[str], str], kill: int | None) -> None:
        listed = [(person, each) for person, each in zip(self.people, cells) if each]
        rows = [
            {"id": spelling(person.id), "owner": person.marker, "photos": [f"{person.marker}.png"], **each}
            for person, each in listed
        ]
        manifest = self.folder / "people.jsonl"
        manifest.write_text("".join(json.dumps(row) + "\n" for row in rows))
        with self.unchanged_except(ignoring=("sent", "consent")):
            finished = self.attempt(partial(sending.send, str(manifest), self.run.location, RECIPE.identities), kill)
        for person, each in listed:
            if each in WITHDRAWING and not person.is_deleted:
                person.is_withdrawn |= finished or self.is_denied_now(person)

    @rule(number=ANYONE, spelling=SPELLING, kill=kill_within(0))
    def withdraw(self, number: int, spelling: Callable[[str], str], kill: int | None) -> None:
        person = self.people[number]
        with self.unchanged_except(person):
            call = partial(consent.withdraw, self.run.location, spelling(person.id), f"letter of {person.marker}")
            finished = self.attempt(call, kill)
        person.is_withdrawn |= finished or (not person.is_deleted and self.is_denied_now(person))

    @rule(number=ANYONE, spelling=SPELLING, kill=kill_within(0))
    def grant(self, number: int, spelling: Callable[[str], str], kill: int | None) -> None:
        person = self.people[number]
        call = partial(consent.grant, self.run.location, spelling(person.id), f"form of {person.marker}")
        with self.unchanged_except(person):
            if person.is_deleted:
                with pytest.raises(IdentityError, match="deleted"):
                    call()
            else:
                person.is_withdrawn &= not self.attempt(call, kill) and self.is_denied_now(person)

    @rule(number=ANYONE, spelling=SPELLING, kill=kill_within(16))
    def delete(self, number: int, spelling: Callable[[str], str], kill: int | None) -> None:
        person = self.people[number]
        # A deletion leaves an anonymous consent event, which a later deletion of the same id replaces.
        with self.unchanged_except(person, ignoring=(f"consent/events/{tombstones.id_hash(person.id)}/",)):
            finished = self.attempt(partial(sweep.delete, self.run.location, spelling(person.id)), kill)
        if not finished and deletions.is_pending(self.run, person.id):  # Any process that resumes it does this first.
            deletions.request(self.run, person.id)
        person.is_deleted |= finished or permission.is_deleted(self.run.location, person.id)
        person.is_gone |= finished
        if person.is_deleted:
            person.version = None

    @rule(steps=st.integers(1, len(STAGES)))
    def delete_during_a_stage(self, steps: int) -> None:
        """Delete a person whose worker still writes afterwards. The other rules rarely produce this order."""
        self.drive(steps, None)
        if self.driver and self.driver.started:
            self.delete(self.people.index(self.person(self.driver.started[0].id)), str, None)
            self.drive(1, None)

    @rule()
    def allow_deleted_ids_again(self) -> None:
        """Remove the tombstones by hand, as the manual describes. A withdrawal must outlast that."""
        for person in self.people:
            if person.is_gone and not deletions.is_pending(self.run, person.id):
                self.driver = None
                storage.remove(self.run.path(tombstones.TOMBSTONES, f"{tombstones.id_hash(person.id)}.json"))
                person.is_deleted = person.is_gone = False

    @rule(number=ANYONE)
    def import_an_adapter(self, number: int) -> None:
        person = self.people[number]
        self.imports = self.imports + 1
        check = partial(adapters.check_import_allowed, self.run.location, person.id, person.marker)
        if person.is_denied:
            with pytest.raises(AdapterError):
                check()
            return
        manifest = adapters.AdapterManifest(BASE_SHA256, "", 1, 1.0, owner=person.marker)
        with self.unchanged_except(person):
            ref = adapters.publish(self.run.location, check(), weights(f"{person.marker} {self.imports}"), manifest)
        person.version = ref.version

    @rule(number=ANYONE, pick=st.integers(0, 11), harm=st.sampled_from([damage, Path.unlink]))
    def harm_an_adapters_file(self, number: int, pick: int, harm: Callable[[Path], None]) -> None:
        """Damage or delete weights or a manifest. That must neither undo a denial nor hinder a deletion."""
        person = self.people[number]
        files = sorted(
            file
            for top in ("adapters", "training")
            for file in Path(self.run.path(top)).glob("*/*/*")
            if ids.key(file.parents[1].name) == ids.key(person.id)
        )
        if files:
            harm(files[pick % len(files)])
            person.version = None

    # ---- Processes and clocks ---------------------------------------------------------------------------------

    @rule(steps=st.integers(1, len(STAGES) + 1), kill=kill_within(12))
    def drive(self, steps: int, kill: int | None) -> None:
        """Advance the driver, starting a new one if the last one died."""
        for step in range(steps):
            running = [self.person(row.id) for row in self.driver.started] if self.driver else []
            # The driver reads the sent manifest, whose withdrawals count again even after a grant.
            sent = [json.loads(line) for line in (self.folder / "run" / "sent.jsonl").read_text().splitlines()]
            # A job does not start without people. It first completes interrupted deletions, which remove their rows.
            if not self.driver and all(deletions.is_pending(self.run, row["id"]) for row in sent):
                return
            withdrawing = [row["id"] for row in sent if any(cells.items() <= row.items() for cells in WITHDRAWING)]
            with self.unchanged_except(*running, ignoring=("ledger", "rejected", "consent")):
                finished = self.attempt(self.step_driver, kill if step == steps - 1 else None)
            for person in map(self.person, withdrawing):
                person.is_withdrawn |= not person.is_deleted and self.is_denied_now(person)
            if not finished:
                self.driver = None
                for person in running:
                    person.version = None
                for person in self.people:  # A dead driver cannot remove what it wrote after a deletion.
                    person.is_gone = False
                return
            for name, version in self.driver.published.items():
                self.person(name).version = None if self.person(name).is_deleted else version
            assert [row.id for row in self.driver.started if self.person(row.id).is_denied] == []

    @rule()
    def restart(self) -> None:
        """Kill the driver, and restart the endpoint."""
        self.driver = None
        self.catalog = Catalog(self.run.location, "model", BASE_SHA256, refresh_s=0)

    @rule(offset_s=st.sampled_from([-86_400 * 400, -3600, 0, 3600]))
    def skew_the_clock(self, offset_s: int) -> None:
        self.faults.clock_offset_s = offset_s

    # ---- Invariants -------------------------------------------------------------------------------------------

    @invariant()
    def every_process_agrees_on_who_is_denied(self) -> None:
        everyone = permission.read(self.run.location)
        for person in self.people:
            has_denial = everyone.denial_reason(person.id) is not None
            assert has_denial == self.is_denied_now(person) == person.is_denied, person

    @invariant()
    def exactly_the_permitted_people_are_served_by_their_last_version(self) -> None:
        for person in self.people:
            try:
                name = ids.known_as(person.id, adapters.list_folders(self.run.location))
                target = self.catalog.resolve(f"model:{name}", ADMIN, draw=1.0)
            except UnknownModel:
                assert person.version is None, person
                continue
            assert person.version in (None, target.version), person
            if person.is_denied:
                with pytest.raises(Refused):
                    self.catalog.check_permission([target])
                with pytest.raises(IdentityError):
                    refusals.check(target.location)
            else:
                self.catalog.check_permission([target])
                refusals.check(target.location)

    @invariant()
    def nothing_is_left_of_a_deleted_person_and_every_file_is_declared(self) -> None:
        contents = self.contents()
        assert layout.undeclared({name for name, _ in contents}) == []
        for person in self.people:
            if person.is_gone:
                assert [name for name, row in contents if self.is_theirs(name, row, person)] == [], person

    # ---- Helpers ----------------------------------------------------------------------------------------------

    def person(self, identity_id: str) -> Person:
        return next(person for person in self.people if ids.key(person.id) == ids.key(identity_id))

    def step_driver(self) -> None:
        if self.driver is None:
            self.starts += 1
            shutil.rmtree(self.run.path("attempts"), ignore_errors=True)
            self.driver = Driver(self.run, RECIPE, self.starts)
        self.driver.step()

    def attempt(self, call: Callable[[], object], kill: int | None) -> bool:
        """Make a call in a process that dies after `kill` writes, and return whether it finished."""
        try:
            with self.faults.killed_after(kill):
                call()
        except Killed:
            shutil.rmtree(self.run.path("lock"), ignore_errors=True)  # Its process id lives on in this test.
            return False
        return True

    def is_denied_now(self, person: Person) -> bool:
        """Ask the product. The model does so only where both outcomes are correct, such as after a kill."""
        return permission.read(self.run.location, only=[person.id]).denial_reason(person.id) is not None

    def contents(self) -> set[tuple[str, str]]:
        return {(name, row) for name, data in read_files(self.run.location).items() for row in rows_of(name, data)}

    @staticmethod
    def is_theirs(name: str, row: str, person: Person) -> bool:
        """Recognise a person's data by its marker, or by their id as the value of an id column or in its path."""
        if name.startswith(("erased/", "deleting/")):
            return False
        identity_id = re.escape(person.id)
        in_column = rf"""(?:identity_id["']: |'kind': 'identity', 'name': )["']{identity_id}["']"""
        in_path = rf"attempts/\w+/PhotoChecker-{identity_id}-photos\.json|training/{identity_id}/revision\.json"
        return person.marker in row or bool(re.search(in_column, row, re.I) or re.fullmatch(in_path, name, re.I))

    @contextmanager
    def unchanged_except(self, *exempt: Person, ignoring: tuple[str, ...] = ()) -> Iterator[None]:
        """Assert that every file and row survives the block.

        Exempt are the files with these prefixes, the data of these people, and what is left of deleted people.
        """
        people = [*exempt, *(person for person in self.people if person.is_deleted)]
        before = self.contents()
        yield
        lost = {
            (name, row)
            for name, row in before - self.contents()
            if not name.startswith((*ignoring, "erased/", "deleting/", "attempts/", "lock/"))
            and not any(self.is_theirs(name, row, person) for person in people)
        }
        assert not lost, lost


@pytest.mark.process_timing
@pytest.mark.parametrize(
    "examples", [pytest.param(8, marks=pytest.mark.slow), pytest.param(200, marks=pytest.mark.soak)]
)
def test_no_denied_person_is_trained_or_served_and_other_people_are_unchanged(examples: int) -> None:
    run_state_machine_as_test(
        seed(0)(Lifecycle),
        settings=settings(max_examples=examples, stateful_step_count=25, suppress_health_check=list(HealthCheck)),
    )


def test_the_injected_faults_reach_the_product(tmp_path: Path) -> None:
    run = str(tmp_path)
    faults = Faults()
    with faults.installed():
        faults.clock_offset_s = -86_400 * 400
        skewed = consent.withdraw(run, "ada")
        with faults.killed_after(0), pytest.raises(Killed):
            consent.withdraw(run, "bruno")
    assert consent.history(run) == [skewed]
    assert skewed.recorded_at[:4] < consent.withdraw(run, "ada").recorded_at[:4]
