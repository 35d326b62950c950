"""An operator moves, goes back, copies, renames, damages and restores runs in a seeded order, and nothing is lost.

The operator follows the commands' advice. A damage never hits the last copy of a file, so any loss is magicid's.
"""

from __future__ import annotations

import random
import shutil
from itertools import count
from pathlib import Path

import pytest

from magicid import adapters
from magicid.adapters import _decisions
from magicid.operations.deletion import sweep
from magicid.people.privacy import _linked_denials, permission
from magicid.runs import _links
from tests.runs.declared import read_files
from tests.serve.backup.site import Site, magicid
from tests.serve.run_migration.small_run import add_person, attempt, deletes_completely, personal_files, publish


class Operator:
    """Performs the steps, and remembers what must be true.

    Attributes:
        runs: The linked runs. The first is active.
        files: The content of every undeleted adapter and photo, by path.
        denied: The withdrawals and blocks, as (command, person).
        rejected: The rejections, as (person, version).
        completed: The deleted people whose deletion a command has called complete.
    """

    def __init__(self, site, seed):
        self.folder = site.folder
        self.data = site.settings[1]
        self.random = random.Random(seed)
        self.numbers = count()
        self.runs = [site.run.location]
        self.people = ["ada", "bruno", site.create(site.a), "chidi", "dana", "eve"]
        site.endpoint.database.close()
        for name in self.people[3:]:
            add_person(self.active, name)
        self.files = personal_files(self.active)
        self.denied = set()
        self.rejected = set()
        self.deleted = set()
        self.completed = set()

    @property
    def active(self):
        return self.runs[0]

    def new_path(self):
        return str(self.folder / f"place-{next(self.numbers)}")

    def switch_to(self, target):
        before = read_files(target)
        command = ("migrate", self.active, target, self.data, "--switch", "--allow-missing")
        code, output = attempt(*command)
        if "--on-loss keep" in output:
            assert (code, read_files(target)) == (2, before)
            code, output = attempt(*command, "--on-loss", "keep")
        assert code == 0, output
        self.runs = [target, *(run for run in self.runs if run != target)]

    def move(self):
        if len(self.runs) < 3:
            self.switch_to(self.new_path())

    def go_back(self):
        if len(self.runs) > 1:
            self.switch_to(self.random.choice(self.runs[1:]))

    def is_dispensable(self, run):
        """Return whether the other runs hold an intact copy of everything."""
        others = [personal_files(other) for other in self.runs if other != run]
        return all(any(files.get(name) == data for files in others) for name, data in self.files.items())

    def remove_run(self):
        run = self.random.choice(self.runs)
        if len(self.runs) > 1 and self.is_dispensable(run):
            shutil.rmtree(run)
            self.runs.remove(run)
            self.deny_or_delete()
            magicid("migrate", run, self.active, self.data, "--confirm-gone")
            self.catch_up()

    def rename(self):
        index = self.random.randrange(len(self.runs))
        recorded = self.runs[index]
        if len(self.runs) > 1:
            self.runs[index] = shutil.move(recorded, self.new_path())
            self.deny_or_delete()
            magicid("migrate", recorded, self.runs[index], "--confirm-renamed")
            self.catch_up()

    def catch_up(self):
        """Do what the endpoint does every minute."""
        _linked_denials.share_all(self.active, compares_content=False)
        sweep.resume_all(self.active)

    def copy(self):
        original = self.random.choice(self.runs)
        staging = shutil.copytree(original, self.new_path())
        before = [read_files(run) for run in self.runs]
        name = self.random.choice(self.people)
        if len(self.runs) > 1:
            assert not deletes_completely(staging, name)
            magicid("migrate", original, staging, "--confirm-copy")
        assert deletes_completely(staging, name)
        assert [read_files(run) for run in self.runs] == before

    def damage(self):
        run = self.random.choice(self.runs)
        others = [personal_files(other) for other in self.runs if other != run]
        start = self.random.choice(["adapters", "identities", "uploads", self.random.choice(list(self.files))])
        content = self.random.choice([None, b"", b"damaged"])
        for name in personal_files(run):
            if (
                name.startswith(start)
                and name in self.files
                and any(each.get(name) == self.files[name] for each in others)
            ):
                Path(run, name).unlink() if content is None else Path(run, name).write_bytes(content)

    def restore(self):
        """Lose the active run after a backup and a later denial, and restore it."""
        if not self.files.items() <= personal_files(self.active).items():
            return
        settings = (self.new_path(), f"adapters={self.active}", self.data)
        magicid("backup", *settings)
        if len(self.runs) > 1:
            self.deny_or_delete()
        shutil.rmtree(self.active)
        magicid("restore", *settings, "--yes")

    def train(self):
        if name := self.choose_person():
            version = publish(self.active, name, str(next(self.numbers))).version
            self.files |= {path: data for path, data in personal_files(self.active).items() if f"/{version}/" in path}

    def choose_person(self):
        return self.random.choice([name for name in self.people if name not in self.deleted] or [None])

    def choose_version(self):
        name = self.choose_person()
        versions = adapters.list_versions(self.active, name) if name else []
        return self.random.choice(versions) if versions else None

    def delete_version(self):
        if ref := self.choose_version():
            code, _ = attempt("adapters", "delete", self.active, f"{ref.identity_id}@{ref.version}", "--yes")
            if code == 0:
                self.files = {name: data for name, data in self.files.items() if f"/{ref.version}/" not in name}

    def reject(self):
        if ref := self.choose_version():
            magicid("adapters", "reject", self.active, f"{ref.identity_id}@{ref.version}", "--reason", "blurred")
            self.rejected.add((ref.identity_id, ref.version))

    def deny_or_delete(self):
        name = self.choose_person()
        command = self.random.choice(["withdraw", "block", "delete"])
        if command != "delete" or len(self.deleted) == 3:
            command = command.replace("delete", "block")
            attempt("identities", command, name, "--run", self.active)
            self.denied.add((command, name))
            return
        self.deleted.add(name)
        self.files = {path: data for path, data in self.files.items() if f"/{name}/" not in path}
        if deletes_completely(self.active, name):
            self.completed.add(name)
            self.check_deletions()

    def check_deletions(self):
        for run in self.runs:
            assert [path for path in read_files(run) if not self.completed.isdisjoint(path.split("/"))] == []

    def check(self):
        copies = [personal_files(run) for run in self.runs]
        assert [name for name, data in self.files.items() if all(each.get(name) != data for each in copies)] == []
        assert [_links.read(run).role == "active" for run in self.runs] == [run == self.active for run in self.runs]
        self.check_deletions()
        for run in self.runs:
            refusals = permission.read(run)
            assert all(map(refusals.is_deleted, self.deleted))
            for command, name in self.denied:
                assert refusals.is_blocked(name) if command == "block" else refusals.latest_event(name).denies
            for name, version in self.rejected:
                assert name in self.deleted or _decisions.read(run, name).state_of(version) == "rejected"


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=pytest.mark.slow if seed < 3 else pytest.mark.distributed) for seed in range(24)]
)
def test_no_last_copy_and_no_denial_is_lost(tmp_path, seed):
    operator = Operator(Site(tmp_path), seed)
    steps = [
        *(operator.move, operator.go_back, operator.damage) * 3,
        *(operator.copy, operator.rename, operator.restore, operator.remove_run),
        *(operator.train, operator.delete_version, operator.reject, operator.deny_or_delete),
    ]
    for _ in range(2):
        operator.random.shuffle(steps)
        for step in steps:
            print(step.__name__)
            step()
            operator.check()
