"""A migration removes an adapter or a photo only on request, and calls weights verified only if they are."""

from __future__ import annotations

import os
import shutil
import stat
from dataclasses import replace
from pathlib import Path

import pytest

from magicid import adapters, storage
from magicid.adapters import revisions
from magicid.people import sending
from magicid.people.privacy import consent
from magicid.recipe import Identities
from magicid.runs import _links, layout, ledger
from magicid.runs.directory import Run, identity_uri, training_uri
from magicid.schema import Identity
from magicid.videos._delivery import records
from serve.backup import create
from serve.run_migration import pair
from tests.runs.declared import read_files
from tests.serve.backup.site import magicid
from tests.serve.run_migration.small_run import add_person, personal_files, publish, store_photos

SFT_ADAPTER = training_uri("ada", "sft", adapters.WEIGHTS_NAME)


def upload(folder, run, *names):
    for name in names:
        (folder / "people" / name).mkdir(parents=True, exist_ok=True)
        (folder / "people" / name / "1.png").write_text(f"the original of {name}")
    (folder / "people.csv").write_text("id,photos\n" + "".join(f"{name},people/{name}/1.png\n" for name in names))
    sending.send(str(folder / "people.csv"), run, Identities(require_consent=False))


@pytest.fixture
def switched(runs, tmp_path):
    """The intact old run and the active new one."""
    old, new = runs
    upload(tmp_path, old, "bo", "cy")
    storage.write_bytes(f"{old}/{SFT_ADAPTER}", b"sft")
    magicid("migrate", old, new, "--switch")
    return old, new


@pytest.mark.parametrize(
    ("pattern", "damage"),
    [
        *((pattern, None) for pattern in ("adapters", "identities", "identities/*/photo-1.png", "sent*", "training")),
        *((pattern, b"") for pattern in ("adapters/*/*/manifest.json", "identities/*/*", "sent/bo/*", SFT_ADAPTER)),
        ("sent.jsonl", b""),
        ("identities/*/photo-1.png", b"first photo of adb"),
    ],
)
def test_going_back_stops_at_a_loss_and_can_keep_the_intact_files(switched, pattern, damage):
    old, new = switched
    for path in list(Path(new).glob(pattern)):
        storage.remove(path) if damage is None else path.write_bytes(damage)
    before = read_files(old)
    intact = personal_files(old)
    for option in ("--dry-run", "--switch"):
        output = magicid("migrate", new, old, option, code=2)
        assert "has lost or damaged" in output
        assert "--on-loss keep" in output
        assert read_files(old) == before
    magicid("migrate", new, old, "--switch", "--on-loss", "keep")
    assert (personal_files(old), _links.read(old).role) == (intact, "active")


def test_a_damaged_photo_that_a_later_move_has_copied_does_not_replace_the_first_runs(switched, tmp_path):
    first, second = switched
    Path(second, "identities/ada/photo-0.png").write_bytes(b"damaged")
    magicid("migrate", second, tmp_path / "third", "--switch")
    assert "identities/ada/photo-0.png" in magicid("migrate", tmp_path / "third", first, code=2)


def test_a_repeat_repairs_a_damaged_copy_of_a_photo(runs):
    old, new = runs
    Path(new, "identities/ada/photo-0.png").write_bytes(b"damaged")
    magicid("migrate", old, new)
    assert personal_files(new) == personal_files(old)


def test_the_operator_can_confirm_the_removals(switched):
    old, new = switched
    shutil.rmtree(f"{new}/adapters")
    assert "2 would be removed" in magicid("migrate", new, old, "--dry-run", "--on-loss", "remove")
    assert "2 were removed" in magicid("migrate", new, old, "--on-loss", "remove")
    assert adapters.list_versions(old, "ada") == []


def test_going_back_keeps_intact_weights_and_the_ledger(runs):
    old, new = runs
    record = ledger.Record("ada", "team-a", state=ledger.DONE)
    create.write_ledger(old, [record])
    magicid("migrate", old, new, "--switch")
    intact = personal_files(old)
    Path(adapters.served_version(new, "ada").weights).write_bytes(b"damaged")
    shutil.rmtree(f"{new}/ledger")
    magicid("migrate", new, old, "--switch")
    assert (personal_files(old), ledger.read(Run(old))) == (intact, {"ada": record})
    assert "\n1 files" in magicid("migrate", old, new)
    assert personal_files(new) == intact


def test_requested_removals_need_no_confirmation(switched, tmp_path):
    old, new = switched
    first = adapters.served_version(new, "ada").version
    publish(new, "ada", "second")
    magicid("adapters", "delete", new, f"ada@{first}", "--yes")
    store_photos(new, "ada", "a new photo")
    storage.remove(f"{new}/identities/ada/photo-1.png")
    revisions.write(Run(new), "ada", revisions.Revision(2))
    storage.remove(f"{new}/{SFT_ADAPTER}")
    upload(tmp_path, new, "bo")
    assert "3 would be removed" in magicid("migrate", new, old, "--dry-run")
    assert "3 were removed" in magicid("migrate", new, old, "--switch")
    assert personal_files(old) == personal_files(new)


def test_a_superseded_upload_needs_no_confirmation(switched, tmp_path):
    old, new = switched
    sending.send(str(tmp_path / "people.csv"), new, Identities(require_consent=False), upload_as="nightly")
    magicid("migrate", new, old)
    assert Path(old, "sent.jsonl").read_bytes() == b""


def test_a_damaged_consent_table_does_not_replace_an_earlier_releases_withdrawal(runs):
    old, new = runs
    storage.write_bytes(f"{old}/consent/1-a.jsonl", b'{"identity_id": "ada", "refused": true}\n')
    magicid("migrate", old, new)
    storage.write_bytes(f"{old}/consent/1-a.jsonl", b"")
    assert "consent/1-a.jsonl" in magicid("migrate", old, new, code=2)


@pytest.mark.parametrize("damage", [b"", None])
def test_weights_that_differ_from_their_manifest_are_not_verified(tmp_path, damage):
    old = tmp_path / "old"
    new = tmp_path / "new"
    add_person(old, "ada")
    weights = Path(adapters.served_version(str(old), "ada").weights)
    weights.unlink() if damage is None else weights.write_bytes(damage)
    output = magicid("migrate", old, new, "--switch", code=1)
    assert "4 files (0.0 MB) were copied and verified" in output  # The manifest, two photos and their record.
    assert f"1 adapters are damaged in both runs, so restore or delete them:\n  {weights.relative_to(old)}" in output
    assert "damaged" in magicid("migrate", old, new, "--switch", "--allow-missing")


def test_a_run_that_has_lost_its_links_is_not_copied_over_the_other(switched):
    old, new = switched
    storage.remove(f"{new}/{_links.FILE}")
    assert "--confirm-gone" in magicid("migrate", new, old, "--switch", code=2)


def test_a_batch_inside_the_run_is_named_and_not_copied_out_of_the_deletions_reach(runs):
    old, new = runs
    storage.write_bytes(f"{old}/campaign/videos/ada.mp4", b"video")
    records.add(old, "ada", f"{old}/campaign")
    assert "are not copied: campaign" in magicid("migrate", old, new, "--switch")
    assert layout.undeclared(read_files(new)) == []
    assert records.destinations_of(new, "ada") == [f"{old}/campaign"]


@pytest.mark.parametrize("exists", [False, True])
def test_a_private_run_stays_private(tmp_path, exists):
    old = tmp_path / "old"
    new = tmp_path / "new"
    add_person(old, "ada")
    os.chmod(old, 0o700)
    if exists:
        new.mkdir(0o755)
    magicid("migrate", old, new)
    assert stat.S_IMODE(new.stat().st_mode) == 0o700


@pytest.mark.parametrize(
    ("old_mode", "existing_mode", "mode"),
    [(0o750, None, 0o750), (0o555, None, 0o755), (0o750, 0o775, 0o770), (0o705, 0o751, 0o701), (0o755, 0o710, 0o710)],
)
def test_a_new_folder_gets_the_old_mode_and_an_existing_one_loses_only_the_excluded_users(
    tmp_path, old_mode, existing_mode, mode
):
    old = tmp_path / "old"
    new = tmp_path / "new"
    old.mkdir()
    old.chmod(old_mode)
    if existing_mode:
        new.mkdir()
        new.chmod(existing_mode)
    pair._copy_mode(str(old), str(new))
    assert stat.S_IMODE(new.stat().st_mode) == mode


@pytest.mark.parametrize(
    ("old_plan", "new_plan", "may_remove", "may_replace"),
    [
        ({"number": 3}, {"number": 2}, True, True),
        ({"number": 2}, {"number": 2}, False, False),
        ({"number": 2}, {"number": 3}, False, False),
        ({"number": 2}, {"number": 2, "restarting": True}, True, True),
        ({"number": 3, "keeps_sft": True}, {"number": 2}, False, True),
    ],
)
@pytest.mark.parametrize("content", [None, b"another adapter"])
def test_only_a_later_training_explains_a_missing_or_changed_sft_adapter(
    switched, old_plan, new_plan, may_remove, may_replace, content
):
    standby, active = switched
    for run, plan in ((active, old_plan), (standby, new_plan)):
        revisions.write(Run(run), "ada", revisions.Revision(**plan))
    storage.remove(f"{active}/{SFT_ADAPTER}") if content is None else Path(active, SFT_ADAPTER).write_bytes(content)
    magicid("migrate", active, standby, "--dry-run", code=0 if (may_replace if content else may_remove) else 2)


@pytest.mark.parametrize("originals", [["0" * 64], ["f" * 64]])
def test_other_originals_explain_a_changed_photo(runs, originals):
    old, new = runs
    Run(old).write(identity_uri("ada"), [replace(Run(old).identity("ada"), originals=originals)], Identity)
    Path(old, "identities/ada/photo-0.png").write_bytes(b"another photo")
    magicid("migrate", old, new)
    assert personal_files(new) == personal_files(old)


def test_a_withdrawal_explains_a_missing_upload_that_a_manifest_still_lists(switched):
    standby, active = switched
    storage.remove(f"{active}/sent/bo")
    magicid("migrate", active, standby, code=2)
    consent.withdraw(active, "bo")
    assert "1 were removed" in magicid("migrate", active, standby)
