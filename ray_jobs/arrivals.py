"""Track which people take part in a run, from the manifest, commands, deletions and consent.

All of these may change during the run. New and corrected rows count from the next wave, the rest from the next stage.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

from magicid import storage
from magicid.adapters.refusals import errors
from magicid.errors import MagicIDError, ManifestError, StorageError
from magicid.operations import erasure
from magicid.people import manifests, permission, same_photos
from magicid.people.manifests import ManifestRow
from magicid.runs import commands, ledger
from magicid.schema import ScoredClip
from ray_jobs.clips.rows import failure
from ray_jobs.monitoring.accounts import Accounts
from ray_jobs.monitoring.summary import is_published
from ray_jobs.people.row_changes import another_row, content_sha256, is_as_begun
from ray_jobs.waves import next_wave

ANEW: dict[str, Any] = {"state": ledger.WAITING, "problem": None, "action": None, "ended": None, "failed_clips": 0}
OPEN = (ledger.WAITING, ledger.RUNNING)
PAUSE_S = 5.0  # between two questions to a storage that does not answer
READERS = 16  # people who are done are looked at at the same time


class Arrivals:
    """The people of one run, as the list and those who watch it have them. Waves may ask at the same time.

    Args:
        people: where the list is.
        job: name of this start of the job.

    Attributes:
        rows: by id; those who were deleted have none.
        making: ids of the clips that are being made of somebody.
    """

    def __init__(self, accounts: Accounts, people: str, job: str) -> None:
        self.accounts, self.ledger, self.run = accounts, accounts.ledger, accounts.run
        self.people, self.job = people, job
        self.rows: dict[str, ManifestRow] = {}
        self.making: dict[str, list[str]] = {}
        self._in_hand: set[str] = set()  # of a wave that is under way
        self._fingerprint = ""
        self._deletions = permission.Refusals(self.run.location)
        self._refusals = permission.Refusals(self.run.location)
        self._swept: set[str] = set()  # who was deleted, until no wave has them in hand
        self._lock = threading.RLock()

    def begin(self) -> None:
        """Take up the list, and whom an earlier start left open.

        Raises:
            ManifestError: it cannot be read.
        """
        self.look(first=True)
        for record in [record for record in self.ledger.records.values() if record.state in OPEN]:
            if record.identity_id not in self.rows:  # they would be waited for, for ever
                gone = f"no usable row of the manifest names {record.identity_id} any more"
                self.accounts.failed(record.identity_id, MagicIDError(gone, "add the row again to go on"))

    def look(self, first: bool = False) -> None:
        """Take up new rows, and what people asked for."""
        with self._lock:
            for work in (self._read, self._take_commands):  # a broken list keeps nobody from being cancelled
                try:
                    work()
                except MagicIDError as error:
                    if first:
                        raise
                    what = "the manifest" if isinstance(error, ManifestError) else "the run"
                    self.accounts.display.say(f"{what} cannot be read now, the job goes on: {error}", "yellow")

    # ---- waves ------------------------------------------------------------------------------------------------

    def take(self, size: int) -> list[ManifestRow]:
        """Begin the next wave, of at most so many; [] when nobody may begin."""
        with self._lock:  # people come and go by the threads of other waves
            if window := self.accounts.recipe.fleet.window:  # a cluster that grew has one more wave than before
                size = min(size, window - len(self._in_hand))
            free = [row for name, row in self.rows.items() if name not in self._in_hand]
            wave = next_wave(free, self.ledger.records, self.accounts.recipe.fleet, size, self.accounts.clock())
            for row in wave:
                self._in_hand.add(row.id)
                self.accounts.begin(row)
            return wave

    def give_back(self, rows: Iterable[ManifestRow]) -> None:
        """Their wave is over."""
        with self._lock:
            for row in rows:
                self._in_hand.discard(row.id)
                self.making.pop(row.id, None)
            self._sweep()

    def still_wanted(self, names: Iterable[str]) -> set[str]:
        """Return the people who may start the next stage: they are not cancelled or deleted, and still consent."""
        self.look()
        names = list(names)
        refusals, wanted = self._read_permission(names), set[str]()
        for name in names:
            record, row = self.ledger.records.get(name), self.rows.get(name)
            if record is None or row is None or record.state != ledger.RUNNING:
                continue
            if (refused := refusals.why(name)) is not None:
                try:  # its error also names the data that is left
                    permission.check_row(row, self.accounts.recipe.identities, self.run.location)
                except MagicIDError as error:
                    self.accounts.failed(name, refused if isinstance(error, StorageError) else error)
                    continue
            wanted.add(name)
        return wanted

    def _read_permission(self, names: list[str]) -> permission.Refusals:
        """Read these people's permission, waiting while storage is unavailable. The lease may expire meanwhile."""
        while True:
            try:
                return permission.read(self.run.location, only=names)
            except StorageError as error:
                self.accounts.display.say(f"work is paused until consent can be read: {error}", "yellow")
                time.sleep(PAUSE_S)

    # ---- the list ---------------------------------------------------------------------------------------------

    def _read(self) -> None:
        self._let_go(permission.read_deletions(self.run.location))
        fingerprint = manifests.fingerprint(self.people)
        if fingerprint == self._fingerprint:
            return
        rows, unreadable = manifests.read_manifest(self.people)
        rows = permission.read(self.run.location, self._refusals).resolve_rows(rows, list(self.ledger.records))
        self._refusals = permission.note(self.run.location, rows, self.accounts.recipe.identities)
        self.accounts.set_aside_rows([row for row in unreadable if not self._deletions.is_deleted(row.name)])
        new = [row for row in rows if self.rows.get(row.id) != row]
        # Rows that come together keep their order, so that who began first is finished first.
        now = self.accounts.clock()
        with ThreadPoolExecutor(READERS) as readers:
            list(readers.map(self._arrive, new, [now + number * 1e-6 for number in range(len(new))]))
        for remark in same_photos.remarks({row.id: row.photos for row in rows}):
            self.accounts.display.say(remark, "yellow")
        self._fingerprint = fingerprint  # last: what a broken storage cut off is done again

    def _arrive(self, row: ManifestRow, now: float) -> None:
        """A row of the list: somebody new, somebody known, a corrected row, or another person under a known id."""
        if self._deletions.is_deleted(row.id):
            advice = "take the row out of the manifest, or give a new id"  # said, and kept nowhere
            self.accounts.display.say(f"{row.id} was deleted from this run: {advice}", "yellow")
            return
        before, known = self.rows.get(row.id), self.ledger.records.get(row.id)
        stays = known is not None and known.state == ledger.DONE and self._stays_done(row, known.adapter)
        self.rows[row.id] = row  # after what a broken storage cuts off: a row that is here is not looked at again
        if stays:
            return
        if known and known.state == ledger.RUNNING and row.id in self._in_hand:
            if before and content_sha256(row) != content_sha256(before):
                self.accounts.set_aside("identity", row.id, another_row(row, "it was begun"))
            return
        if before and known and known.state == ledger.FAILED:
            self._forget_tries(row.id)
        self.ledger.update(
            row.id, owner=row.owner, arrived=known.arrived if known else now, priority=row.priority,
            deadline=row.deadline, **({} if known and known.state == ledger.CANCELLED else ANEW),
        )  # fmt: skip

    def _stays_done(self, row: ManifestRow, adapter: str | None) -> bool:
        """Whether there is nothing to do for somebody who has an adapter; what the row says now may be refused."""
        if (said := self._refusals.said(row.id)) is not None:
            self.accounts.set_aside("identity", row.id, errors(self.run.location, {row.id: said})[row.id])
        elif not is_published(self.run, row.id, adapter):
            return False
        elif not is_as_begun(row, self.run, self.ledger):
            self.accounts.set_aside("identity", row.id, another_row(row, "its adapter was made"))
        return True

    # ---- deletions and commands -------------------------------------------------------------------------------

    def _let_go(self, deletions: permission.Refusals) -> None:
        """Forget people who were deleted; what is under way for them ends with its stage, and is removed then."""
        new = permission.Refusals(self.run.location, deletions.deleted - self._deletions.deleted)
        if new.deleted:  # avoids hashing every id when nothing has changed
            for name in [name for name in self.ledger.records if new.is_deleted(name)]:
                self._swept.add(name)
                self.rows.pop(name, None)
                with suppress(StorageError):  # then a driver that dies in this moment leaves files without a name
                    erasure.keep_in_hand(self.run.location, name, self.making.get(name, []))
                self.accounts.forget(name)
        self._deletions = deletions  # last: whom a broken storage cut off is let go at the next look
        self._sweep()

    def _sweep(self) -> None:
        """Remove what workers write of people who were deleted, each time while a wave has them in hand."""
        for name in list(self._swept):
            with suppress(StorageError):  # the next sweep tries again, as does who deletes them again
                erasure.sweep(self.run.location, name)
                if name not in self._in_hand:
                    self._swept.remove(name)

    def _take_commands(self) -> None:
        asked = list(commands.pending(self.run))
        for command in asked:
            self._obey(command)
        if asked:
            self.ledger.flush()  # what is removed must be kept elsewhere
        for command in asked:
            storage.remove(command.location)

    def _obey(self, command: commands.Command) -> None:
        name = command.identity_id
        record = self.ledger.records.get(name)
        if record is None:
            return
        if command.action == commands.CANCEL and record.state in OPEN:
            self.accounts.end(name, state=ledger.CANCELLED)
            self.accounts.display.say(f"cancelled {name}", "yellow")
        if command.action == commands.RETRY and record.state in (ledger.FAILED, ledger.CANCELLED) and name in self.rows:
            # A grant by command since the manifest was read fills in empty consent cells.
            (self.rows[name],) = permission.read(self.run.location, only=[name]).resolve_rows([self.rows[name]], [name])
            self._forget_tries(name)
            self.ledger.update(name, **ANEW)

    def _forget_tries(self, identity_id: str) -> None:
        """Let the tries of what failed begin anew."""
        with suppress(StorageError):  # then what is left of them ends it sooner
            rows = self.run.read_parts(f"scored/{identity_id}", ScoredClip)
            names = {clip.clip_id for clip in rows if failure(clip)}
            for file in storage.list_files(self.run.path("attempts", self.job), ".json"):
                key = file.rsplit("/", 1)[-1].removesuffix(".json")  # <clip>, or <stage>-<identity>-<what>
                if key.rsplit("-", 1)[-1] in names or f"-{identity_id}-" in key:
                    storage.remove(file)
