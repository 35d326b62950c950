"""`magicid backup` and `magicid restore` with interruptions, running processes, damage and wrong arguments.

`site` is an endpoint with the folders "run" (adapters and photos) and "data" (database and videos). Its tenants
`site.a` and `site.b` own ada and bruno respectively, and `site.create` adds a person with three photos. `site.lose`
closes the database and removes the given folders. `magicid` and `site.restore` assert the exit `code` and return the
output.
"""

from __future__ import annotations

import itertools
import shlex
import sqlite3
import stat
from contextlib import closing
from pathlib import Path

import pytest

from magicid import adapters, storage
from magicid.people.privacy import consent, permission
from magicid.runs.lease import Lease
from magicid.version import VERSION, commit
from serve.backup import database_copy, restore
from tests.lifecycle.faults import Faults, Killed
from tests.serve.backup.site import Site, magicid
from tests.serve.documented import section_blocks
from tests.serve.endpoint import publish
from tests.serve.enrolment_bench import ok


def contents(folder: Path) -> dict[str, bytes]:
    names = [name for name in storage.list_relative(folder) if "records.sqlite" not in name and "/driver/" not in name]
    return {name: (folder / name).read_bytes() for name in names if not name.startswith(("backup/", "run/ledger/"))}


def test_the_documented_commands_restore_a_lost_machine(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    site = Site(tmp_path)
    video = site.video("ada")
    ok(site.request_video("ada"))
    before = contents(tmp_path)
    back_up, put_back = (
        shlex.split(block.replace("runs/demo", "run").replace("runs/serve", "data"))[1:]
        for block in section_blocks("backup.md", "Back up and restore")[:2]
    )
    made = Path(magicid(*back_up).split()[-1])
    index = storage.read_json(made / "backup.json")
    assert (index["magicid"], index["magicid_commit"]) == (VERSION, commit())
    site.lose("run", "data")
    assert "repeat every `magicid admin rotate`" in magicid(*put_back)
    assert contents(tmp_path).items() >= before.items()
    assert (ok(site.a.get(f"/v1/videos/{video}"))["status"], site.endpoint.jobs.open_work().queued) == ("completed", 1)
    assert [stat.S_IMODE(path.stat().st_mode) for path in (made, tmp_path / "data/certificate/key.pem")] == [
        0o700,
        0o600,
    ]


def test_an_interrupted_backup_is_not_restored(site: Site) -> None:
    storage.write_bytes(str(site.folder / "backup/2020-01-01/backup.json"), b"{")  # It must not prevent the next one.
    complete = site.back_up()
    faults = Faults()
    with faults.installed(), faults.killed_after(6), pytest.raises(Killed):
        site.back_up()
    assert f"{complete} was restored" in site.restore()
    assert "is incomplete" in site.restore(max(complete.parent.iterdir()), code=2)


@pytest.mark.slow
@pytest.mark.parametrize("step", [7, pytest.param(1, marks=pytest.mark.soak)])
def test_an_interrupted_restore_serves_no_denied_person_and_can_be_repeated(site: Site, step: int) -> None:
    run = site.run.location
    identity = site.create(site.a)
    first = site.back_up()
    consent.withdraw(run, "ada")
    ok(site.b.delete("/v1/identities/bruno"))
    site.back_up("--only-permissions")
    faults = Faults()
    for writes in itertools.count(0, step):
        site.lose("run", "data")
        try:
            with faults.installed(), faults.killed_after(writes):
                site.restore(first)
            break
        except Killed:
            assert "bruno" not in adapters.list_identities(run)
            assert not adapters.list_identities(run) or permission.read(run).denial_reason("ada")
        storage.remove(site.run.path("driver"))  # The killed process is this one, so its lease would look alive.
        site.restore(first)
        assert (adapters.list_identities(run), site.request_video("ada").status_code) == (["ada"], 403)
        assert len(site.endpoint.photos.of(identity)) == 3
    assert writes > 10


def test_a_file_that_is_removed_during_the_backup_is_left_out(site: Site, monkeypatch) -> None:
    video, _ = (site.video("ada") for _ in range(2))
    (clip,) = site.traces(video)
    list_relative = storage.list_relative

    def expire_after_listing(location: str) -> list[str]:
        names = list_relative(location)
        if "/data/clips" in location:
            storage.remove(clip)
        return names

    with monkeypatch.context() as patch:
        patch.setattr(storage, "list_relative", expire_after_listing)
        assert "lacks the clips of 1 of the 2" in magicid("backup", site.folder / "backup", *site.settings)
    assert "because their clip is lost: 1" in site.restore()
    assert site.a.get(f"/v1/videos/{video}").status_code == 404


@pytest.mark.process_timing
def test_a_running_endpoint_or_job_allows_a_backup_but_no_restore(site: Site, monkeypatch) -> None:
    monkeypatch.setattr(restore, "_LEASE_S", 1.0)
    lease = Lease.take(site.run, 1.0)
    try:
        with site.endpoint.database.session():
            site.back_up()
        site.lose("run/adapters")
        site.endpoint.tenants.list()
        assert "stop the endpoint" in magicid("restore", site.folder / "backup", *site.settings, "--yes", code=2)
        assert "stop that job first" in site.restore(code=2)
    finally:
        lease.release()
    assert adapters.list_identities(site.run.location) == []


def test_a_damaged_database_is_replaced(site: Site) -> None:
    site.back_up()
    site.lose()
    (site.folder / "data/records.sqlite").write_bytes(b"damaged" * 1000)
    assert "is missing or damaged" in magicid("backup", site.folder / "backup", *site.settings, code=2)
    output = site.restore()
    (kept,) = (site.folder / "data").glob("records.sqlite.damaged-*[0-9]")
    assert kept.read_bytes() == b"damaged" * 1000
    assert f"is kept as {kept}" in output
    assert "every withdrawal, block and deletion" in output
    ok(site.request_video("ada"))


@pytest.mark.parametrize("damage", ["missing", "database", "weights"])
def test_a_damaged_backup_does_not_replace_the_database(site: Site, damage: str) -> None:
    backup = site.back_up()
    file = backup / "database.sqlite" if damage == "database" else next(backup.rglob("bruno/*/*.safetensors"))
    file.write_bytes(file.read_bytes()[::-1])
    if damage == "missing":
        file.unlink()
    video = site.video("ada")
    site.lose("run/adapters/bruno")
    assert f"{file.name} is missing or damaged" in site.restore(code=2)
    assert site.a.get(f"/v1/videos/{video}/content").status_code == 200
    adapters.verify(site.endpoint.ada.location)


def test_wrong_arguments_change_nothing_and_show_no_password(site: Site, tmp_path: Path) -> None:
    storage.write_json(site.run.path("run.json"), {"base_sha256": "a"})
    storage.write_json(tmp_path / "other/run.json", {"base_sha256": "b"})
    folder = site.back_up().parent
    site.lose()
    before = contents(tmp_path)
    url = f"postgresql+psycopg://magicid:hunter2@/magicid?host={tmp_path}"
    for message, arguments in {
        "there is no run": ("backup", folder, *site.settings, f"adapters={tmp_path}/typo"),
        "is missing or damaged": ("backup", folder, *site.settings, f"data={tmp_path}/typo"),
        "is inside": ("backup", tmp_path / "run/backup", *site.settings),
        "run/copy is inside": ("backup", f"file://{tmp_path}/run/copy", *site.settings),
        "give each run its own folder": ("backup", folder, *site.settings, f"adapters={tmp_path}/other"),
        "not of the form key=value": ("backup", folder, url),
        "no backup folder was given": ("backup", f"database={url}"),
        "no connection to the database": ("restore", folder, *site.settings, f"database={url}", "--yes"),
        "has no complete backup": ("restore", tmp_path / "typo", *site.settings, "--yes"),
        "another recipe or base model": ("restore", folder, *site.settings, f"adapters={tmp_path}/other", "--yes"),
        "leave out --dump": ("restore", folder, *site.settings, "--dump", "day.dump", "--yes"),
    }.items():
        output = magicid(*arguments, code=2)
        assert message in output
        assert "hunter2" not in output
    prompt = magicid("restore", folder, *site.settings, f"database={url}", code=1)
    assert "Replace postgresql+psycopg://magicid:***@/magicid" in prompt
    assert contents(tmp_path) == before


def test_the_tables_of_a_newer_version_are_neither_copied_nor_replaced(site: Site) -> None:
    site.back_up()
    with closing(sqlite3.connect(site.folder / "data/records.sqlite")) as connection, connection:
        connection.execute("update alembic_version set version_num = '9999'")
    assert "newer version" in magicid("backup", site.folder / "backup", *site.settings, code=2)
    assert "newer version" in site.restore(code=2)


def test_another_run_is_refused_but_a_moved_one_is_restored(site: Site, tmp_path: Path) -> None:
    other = str(tmp_path / "other")
    publish(other, "ada", "team-b", 3.0)
    ok(site.a.delete("/v1/identities/ada"))
    site.back_up_as_earlier_versions_did()
    (earlier,) = (tmp_path / "backup").iterdir()
    backup = site.back_up()
    before = contents(tmp_path / "other")
    for each in (earlier, backup):
        assert "add --same-run" in site.restore(each, f"adapters={other}", code=2)
    assert contents(tmp_path / "other") == before

    moved = str((tmp_path / "run").rename(tmp_path / "moved"))
    site.restore(backup, f"adapters={moved}")
    publish(moved, "cy", "team-a")
    assert "add --same-run" in site.restore(backup, f"adapters={moved}", code=2)
    site.restore(backup, f"adapters={moved}", "--same-run")
    assert adapters.list_identities(moved) == ["bruno", "cy"]


def test_a_drill_with_its_own_database_leaves_the_later_photos_of_the_run(site: Site, tmp_path: Path) -> None:
    backup = site.back_up()
    identity = site.create(site.a)
    site.restore(backup, f"data={tmp_path}/drill")
    assert len(storage.list_relative(site.run.path("uploads", identity))) == 3


def test_a_backup_without_the_clips_or_the_run_is_not_completed(site: Site, tmp_path: Path) -> None:
    site.video(site.trained())
    arguments = ("backup", tmp_path / "backup", *site.settings)
    assert "add the server's clips=" in magicid(*arguments, f"clips={tmp_path}/typo", code=2)
    (tmp_path / "mount").mkdir()
    assert "mount is empty" in magicid(*arguments, f"adapters={tmp_path}/mount", code=2)
    assert "has no complete backup" in site.restore(code=2)


def test_a_new_database_is_reported_before_it_is_replaced(site: Site, monkeypatch) -> None:
    site.back_up()
    site.lose("data")
    (site.folder / "data").mkdir()
    site.endpoint.database.migrate()  # A supervisor has restarted the server.

    def fail(*_) -> None:
        raise sqlite3.OperationalError

    monkeypatch.setattr(database_copy, "replace", fail)
    assert "repeat every `magicid admin rotate`" in site.restore(code=2)
