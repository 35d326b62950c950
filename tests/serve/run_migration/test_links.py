"""Only the operator says whether a linked run is gone, renamed or a copy, and every error says how."""

from __future__ import annotations

import re
import shlex
import shutil
from pathlib import Path

import fsspec
import pytest

from magicid import adapters, storage
from magicid.adapters import _decisions
from magicid.people.privacy import _linked_denials, consent, permission
from magicid.runs import _links
from tests.object_store import s3_bucket
from tests.runs.declared import read_files
from tests.serve.backup.site import magicid
from tests.serve.run_migration.small_run import add_person, deletes_completely, personal_files


def follow_advice(output, option, **placeholders):
    """Run the command with this option that a message recommends."""
    arguments = shlex.split(re.search(f"`magicid ([^`]* {option})`", output)[1])
    return magicid(*(placeholders.get(argument, argument) for argument in arguments))


def delete(run, code=2):
    return magicid("identities", "delete", "ada", "--run", run, "--yes", code=code)


def test_a_deletion_in_a_copy_never_reaches_the_real_runs(runs, tmp_path):
    old, new = runs
    staging = shutil.copytree(old, tmp_path / "staging")
    switch = magicid("migrate", old, new, "--switch")
    assert "is a copy" in magicid("migrate", old, staging, "--confirm-renamed", code=2)
    shutil.rmtree(old)
    production = read_files(new)

    output = delete(staging)
    assert "--confirm-copy" in magicid("migrate", new, staging, "--confirm-gone", code=2)
    follow_advice(output, "--confirm-copy")
    assert deletes_completely(staging, "ada")
    assert read_files(new) == production
    follow_advice(switch, "--confirm-gone")
    assert deletes_completely(new, "ada")


def test_a_run_that_is_out_of_sight_keeps_a_deletion_pending(runs):
    old, new = runs
    magicid("migrate", old, new, "--switch")
    parked = shutil.move(old, f"{old}.keep")
    output = delete(new)
    assert "complete" not in output
    follow_advice(output, "--confirm-renamed", NEW_NAME=parked)
    assert deletes_completely(new, "ada")
    assert personal_files(parked) == {}


@pytest.mark.parametrize("replaced", ["run", "disk"])
@pytest.mark.parametrize("spelling", ["first/run/", "alias/first/run"])
def test_a_run_that_a_symbolic_link_has_replaced_can_be_unlinked(runs, tmp_path, monkeypatch, replaced, spelling):
    old, new = map(Path, runs)
    magicid("migrate", old, new, "--switch")
    link, target = (old, new) if replaced == "run" else (old.parent, new.parent)
    shutil.rmtree(link)
    link.symlink_to(target)
    assert f"migrate {old} {new} --confirm-gone" in magicid("identities", "withdraw", "ada", "--run", new, code=1)

    (tmp_path / "alias").symlink_to(tmp_path)
    monkeypatch.chdir(tmp_path)
    magicid("migrate", spelling, new, "--confirm-gone")
    assert deletes_completely(old, "ada")


def test_a_symbolic_link_to_the_old_run_does_not_make_it_gone(runs):
    old, new = runs
    magicid("migrate", old, new, "--switch")
    Path(old).symlink_to(shutil.move(old, f"{old}.keep"))
    assert "still exists" in magicid("migrate", old, new, "--confirm-gone", code=2)


def test_two_runs_can_be_renamed_together(runs):
    renamed = [shutil.move(run, f"{run}-2") for run in runs]
    assert "--linked-run" in magicid("migrate", runs[0], renamed[0], "--confirm-renamed", code=2)
    magicid("migrate", runs[0], renamed[0], "--confirm-renamed", "--linked-run", renamed[1])
    magicid("migrate", runs[1], renamed[1], "--confirm-renamed")
    assert deletes_completely(renamed[0], "ada")
    assert personal_files(renamed[1]) == {}


def test_the_operator_confirms_that_a_run_is_gone_with_its_disk(runs):
    old, new = runs
    assert "still exists" in magicid("migrate", old, new, "--confirm-gone", code=2)
    shutil.rmtree(Path(old).parent)
    new = shutil.move(new, f"{new}-renamed")
    output = magicid("migrate", runs[1], new, "--confirm-renamed", code=2)
    follow_advice(output, "--confirm-gone")
    assert deletes_completely(new, "ada")
    assert _links.read(new).role == "active"


@pytest.mark.slow
def test_a_second_name_of_a_bucket_keeps_the_links_and_its_removal_names_the_remedy(tmp_path):
    disk = str(tmp_path / "disk")
    for name in ("ada", "bo"):
        add_person(disk, name)
    with s3_bucket(tmp_path / "s3.log") as bucket:
        run = f"{bucket}/run"
        second_name = run.replace("s3:", "s3a:")
        magicid("migrate", disk, run, "--switch")
        output = delete(second_name)
        assert "complete" not in output
        assert "another name" in magicid("migrate", run, second_name, "--confirm-copy", code=2)
        follow_advice(output, "--confirm-renamed")
        assert deletes_completely(second_name, "ada")
        assert adapters.list_identities(disk) == ["bo"]

        magicid("migrate", second_name, disk, "--switch")
        fsspec.filesystem("s3").rm(bucket, recursive=True)
        follow_advice(magicid("identities", "withdraw", "bo", "--run", disk, code=1), "--confirm-gone")
        magicid("identities", "withdraw", "bo", "--run", disk)


@pytest.fixture
def chain(runs, tmp_path):
    third = str(tmp_path / "third")
    magicid("migrate", *runs, "--switch")
    assert f"`magicid migrate {runs[0]} {runs[1]} --confirm-gone`" in magicid("migrate", runs[1], third, "--switch")
    return (*runs, third)


def test_denials_and_rejections_reach_every_run_of_a_chain(chain):
    first, second, third = chain
    version = adapters.served_version(third, "ada").version
    magicid("adapters", "reject", third, "ada", "--reason", "blurred")
    magicid("identities", "block", "ada", "--run", third)
    for run in chain:
        assert _decisions.read(run, "ada").state_of(version) == "rejected"
        assert permission.read(run).is_blocked("ada")
    assert f"use {third}," in magicid("adapters", "approve", first, "ada", code=2)

    consent.withdraw(third, "ada", share=False)
    _linked_denials.share_all(second)
    assert permission.read(first).latest_event("ada").denies


def test_a_deletion_reaches_the_first_run_after_the_second_is_gone(chain, tmp_path):
    first, second, third = chain
    storage.remove(second)
    follow_advice(delete(third), "--confirm-gone")
    assert f"{first}: " in delete(third, code=0)
    assert not list(tmp_path.rglob("ada"))
