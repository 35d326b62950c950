"""`magicid migrate` rejects arguments and states that contradict the links, and continues an interrupted switch.

`runs` are the active run and its standby copy.
"""

import re
import shutil
from itertools import combinations
from pathlib import Path

import pytest

from magicid import storage
from magicid.runs import _links, deletions, tombstones
from magicid.runs.directory import Run
from magicid.runs.lease import Lease
from serve.run_migration import mirror, steps
from serve.run_migration.pair import set_role
from tests.runs.declared import read_files
from tests.serve.backup.site import magicid
from tests.serve.run_migration.deployment import SUCCESSOR
from tests.serve.run_migration.small_run import add_person, personal_files


def error_of(*arguments):
    return magicid("migrate", *arguments, code=2)


def roles(runs):
    return [_links.read(run).role for run in runs]


def test_any_two_modes_exclude_each_other(runs):
    modes = ["--dry-run", "--switch", "--confirm-gone", "--confirm-renamed", "--confirm-copy"]
    for options in [*combinations(modes, 2), modes]:
        assert "exclude each other" in error_of(*runs, *options)


def test_the_first_unknown_option_is_named_without_its_value(runs):
    assert "there is no option --hpo.beta " in error_of(*runs, "--hpo.beta=3", "--other")


def test_a_location_may_contain_an_equals_sign(runs, tmp_path):
    magicid("migrate", runs[0], tmp_path / "date=today")
    assert personal_files(tmp_path / "date=today") == personal_files(runs[0])


def test_runs_that_do_not_belong_together_are_rejected(runs, tmp_path):
    old, new = runs
    unrelated = tmp_path / "unrelated"
    add_person(unrelated, "bo")
    copies = [shutil.copytree(old, tmp_path / name) for name in ("a-copy", "z-copy")]
    before = read_files(tmp_path)
    for arguments, problem in [
        ((old, Path(old).parent), "not separate folders"),
        ((old, old), "not separate folders"),
        ((unrelated, new), "did not write"),
        ((new, tmp_path / "third"), "is not the active run"),
        ((old, new, *SUCCESSOR), "is a copy of the same run"),
        ((unrelated, new, "--confirm-gone"), f"is not linked to {unrelated} — .* which is linked to {old}"),
        ((old, unrelated, "--confirm-gone"), "which is linked to no other run"),
        ((old, unrelated, "--confirm-copy"), "has no links under another name"),
        ((old, new, "--confirm-renamed"), "has no links under another name"),
        *(((copy, new), "is not the run that is linked|under the name") for copy in copies),
        *(((unrelated, copy), "under the name") for copy in copies),
        *(((name, copies[0], "--confirm-copy"), f"is recorded as {old}") for name in (tmp_path / "a", new)),
    ]:
        assert re.search(problem, error_of(*arguments)), arguments
    assert read_files(tmp_path) == before


def test_two_active_runs_are_never_copied_over_each_other(runs):
    set_role(Run(runs[1]), "active")
    assert "did not write" in error_of(*runs)


@pytest.mark.parametrize("name", [".hidden", "lost+found", "aardvark", "zebra"])
def test_a_target_may_hold_only_what_a_new_disk_has(runs, tmp_path, name):
    (tmp_path / "third" / name).mkdir(parents=True)
    magicid("migrate", runs[0], tmp_path / "third", "--dry-run", code=0 if name in (".hidden", "lost+found") else 2)


def test_a_successor_without_a_recipe_needs_the_option_again(runs, tmp_path):
    third = tmp_path / "third"
    magicid("migrate", runs[0], third, *SUCCESSOR)
    (third / "recipe.toml").unlink()
    assert "has no recipe yet" in error_of(runs[0], third)


def test_each_successor_gets_a_generation_above_all_linked_runs(runs, tmp_path):
    successors = [str(tmp_path / name) for name in ("third", "fourth", "fifth")]
    for successor in successors:
        magicid("migrate", runs[0], successor, *SUCCESSOR)
    assert [_links.read(run).generation for run in (*runs, *successors)] == [0, 0, 1, 2, 3]


@pytest.mark.parametrize("new_role", ["standby", "active"])
def test_a_repeat_completes_an_interrupted_switch(runs, new_role):
    for run, role in zip(runs, ("leaving", new_role)):
        set_role(Run(run), role)
    assert "is the active run" in magicid("migrate", *runs, "--switch")
    assert roles(runs) == ["standby", "active"]
    assert magicid("migrate", *runs, "--dry-run").startswith("0 files (0.0 MB) would be copied")


def test_a_second_migration_to_the_same_run_is_rejected(runs, monkeypatch):
    monkeypatch.setattr(steps, "LEASE_S", 0.3)
    lease = Lease.take(Run(runs[1]), 0.3, folder=_links.FOLDER)
    try:
        assert "another migration is writing" in error_of(*runs)
    finally:
        lease.release()


@pytest.mark.parametrize(("before", "after"), [("active", "standby"), ("leaving", "active")])
def test_a_command_stops_if_another_has_changed_the_roles_meanwhile(runs, monkeypatch, before, after):
    take = Lease.take
    set_role(Run(runs[0]), before)
    monkeypatch.setattr(Lease, "take", lambda *call, **options: set_role(Run(runs[0]), after) or take(*call, **options))
    assert "another command has just switched" in error_of(*runs)


def test_nothing_is_removed_once_the_old_runs_disk_has_disappeared(runs, monkeypatch):
    old, new = runs
    storage.write_bytes(f"{new}/pairs/ada.parquet", b"outdated")
    choose = mirror.Mirror._choose_outdated

    def unmount(self, names, changes):
        if names and not self.is_dry_run:
            storage.remove(f"{old}/{_links.FILE}")
        return choose(self, names, changes)

    monkeypatch.setattr(mirror.Mirror, "_choose_outdated", unmount)
    assert "has disappeared" in error_of(old, new)
    assert Path(new, "pairs/ada.parquet").exists()


def test_a_deletion_that_has_stored_only_its_request_is_carried_out_in_both_runs(runs):
    deletions.request(Run(runs[0]), "ada")
    storage.remove(f"{runs[0]}/{tombstones.TOMBSTONES}")
    magicid("migrate", *runs)
    assert [(tombstones.exists(run, "ada"), personal_files(run)) for run in runs] == [(True, {})] * 2
