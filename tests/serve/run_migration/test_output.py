"""What `magicid migrate` counts and prints. `runs` are the active run, which holds ada, and its standby copy."""

import re
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from magicid import recipe, storage
from magicid.runs import tombstones
from magicid.runs._links import Links
from magicid.storage import _streams
from serve.run_migration import output, steps, successor
from serve.run_migration.pair import Pair
from tests.serve.backup.site import magicid
from tests.serve.run_migration.deployment import SUCCESSOR
from tests.serve.run_migration.small_run import add_person, publish, store_photos


def test_a_dry_run_and_the_copy_count_the_same_files_and_bytes(runs):
    old, new = runs
    for name, size in (("pairs/ada.parquet", 1_300_000), ("rewards/ada.parquet", 2_400_000), ("notes.txt", 0)):
        storage.write_bytes(f"{old}/{name}", bytes(size))
    for name in ("pairs/bo.parquet", "rewards/bo.parquet"):
        storage.write_bytes(f"{new}/{name}", b"outdated")
    planned = magicid("migrate", *runs, "--dry-run")
    assert f"3 files (3.7 MB) would be copied, and 2 would be removed from {new}\n" in planned
    assert ("next," in planned, "are checked" in planned) == (False, True)
    assert "and 0 would be removed" in magicid("migrate", *runs, "--dry-run", "--on-loss", "keep")
    printed = magicid("migrate", *runs)
    assert f"3 files (3.7 MB) were copied and verified, and 2 were removed from {new}\n" in printed
    assert ("are up to date" in printed, "repeat this command with --switch" in printed) == (True, True)


@pytest.mark.parametrize("name", ["commands/1.json", "pairs/.ada.parquet.1f.partial", "pairs/bo.parquet"])
def test_a_finished_request_an_unfinished_write_and_a_deleted_persons_file_are_never_kept(runs, name):
    tombstones.create(runs[0], "bo")
    storage.write_bytes(f"{runs[1]}/{name}", b"{}")
    assert "and 1 would be removed" in magicid("migrate", *runs, "--dry-run", "--on-loss", "keep")


def test_the_number_of_journals_does_not_grow_with_the_run(runs):
    for number in range(300):
        storage.write_bytes(f"{runs[0]}/pairs/{number}.parquet", b"")
    magicid("migrate", *runs)
    shards = {int(file.name.removeprefix("verified-")) for file in Path(runs[1]).glob("migration/verified-*")}
    assert len(shards) > 50
    assert shards <= set(range(65))


@pytest.mark.parametrize("goes_back", [False, True])
def test_a_repeat_reads_no_file_that_it_has_verified(runs, goes_back):
    publish(runs[0], "ada", "second")
    magicid("migrate", *runs, *["--switch"] * goes_back)
    with (
        mock.patch.object(_streams, "hash_file", wraps=_streams.hash_file) as hash_file,
        mock.patch.object(storage, "write_bytes", wraps=storage.write_bytes) as write,
    ):
        assert "\n0 files" in magicid("migrate", *runs[:: -1 if goes_back else 1])
    assert (hash_file.call_count, "verified-" in str(write.call_args_list)) == (0, False)


@pytest.mark.parametrize(("count", "rest"), [(19, []), (20, []), (21, ["and 1 more"]), (47, ["and 27 more"])])
def test_at_most_twenty_lost_files_are_named(runs, count, rest):
    names = [f"identities/bo/photo-{number:02d}.png" for number in range(count)]
    for name in names:
        storage.write_bytes(f"{runs[1]}/{name}", b"the last copy")
    printed = magicid("migrate", *runs, code=2)
    assert f"has lost or damaged {count} files, whose copies the new run has:" in printed
    assert re.findall("^  (.*)", printed, re.M) == names[:20] + rest


@pytest.mark.parametrize(("folder", "warns"), [("run/clips-of-endpoint", True), ("run", True), ("run-2", False)])
def test_a_warning_names_the_endpoints_folder_inside_the_old_run(runs, folder, warns):
    printed = magicid("migrate", *runs, f"clips={Path(runs[0]).parent / folder}", "--dry-run")
    assert ("the endpoint's `clips` is inside the old run" in printed) is warns


def test_only_the_folders_that_users_have_added_and_earlier_runs_get_a_warning(runs):
    for name in ("archive", "lost+found", "notes"):
        storage.write_bytes(f"{runs[0]}/{name}/file.txt", b"")
    printed = magicid("migrate", *runs)
    assert "are not copied: archive, notes;" in printed
    assert "still linked" not in printed


def test_progress_is_reported_after_more_than_five_seconds_and_at_the_end(monkeypatch):
    clock = SimpleNamespace(now=100)
    monkeypatch.setattr(steps, "time", SimpleNamespace(monotonic=lambda: clock.now))
    lines = []
    lease = mock.Mock()
    on_progress = steps._progress("people", lines.append, lease)
    for finished, clock.now in enumerate([103, 105, 105.5, 110, 111, 111], start=995):
        on_progress(finished, 1000)
    assert lines == [f"{finished} of 1000 people are up to date" for finished in (997, 999, 1000)]
    assert lease.check.call_count == 6


def test_a_successor_visits_everyone_in_batches_and_counts_their_photos(runs, tmp_path, monkeypatch):
    monkeypatch.setattr(successor, "_BATCH", 3)
    monkeypatch.setattr(steps, "_PROGRESS_S", -1)
    for name in ("bo", "cy", "di", "eve", "fay"):
        add_person(runs[0], name)
    store_photos(runs[0], "gil", "x" * 2_600_000)
    command = ["migrate", runs[0], tmp_path / "third", *SUCCESSOR, "--identities.require_consent=false"]
    for options in (["--dry-run"], []):
        printed = magicid(*command, *options)
        assert re.findall(r"(\d+) of 7 people", printed) == ["3", "6", "7"]
        assert "\n13 files (2.6 MB)" in printed
        assert "\n7 not trained yet: ada, bo, cy, di, eve, fay, gil\n" in printed
    assert f"--identities {tmp_path}/third/migrated.jsonl --out" in printed
    for options in (["--dry-run"], []):
        assert "\n0 files" in magicid(*command, *options)


@pytest.mark.parametrize(
    ("state", "is_served", "is_missed", "action"),
    [
        ("ready", True, False, "with --switch"),
        ("denied", True, False, "with --switch"),
        ("cannot move", True, True, "with --switch"),
        ("cannot move", False, False, "with --switch"),
        ("not approved", True, True, "magicid review"),
        ("not approved", False, False, "with --switch"),
        ("not trained yet", False, True, "--enrolled-only"),
    ],
)
def test_each_state_of_a_person_has_its_line_and_its_next_action(state, is_served, is_missed, action):
    pair = Pair(Links("/old"), Links("/new", "successor", generation=1), recipe.load("face-world"))
    person = successor.Person(f"enrolled-{'0' * 16}", state, is_served=is_served)
    result = steps.Result(people=[person])
    _, line, *cost = output.describe(pair, result)
    assert line == ("1 ready" if state == "ready" else f"1 {state}: {person.identity_id}")
    assert (len(cost), person.would_be_missed) == (state == "not trained yet", is_missed)
    assert action in output.next_action(pair, result)
