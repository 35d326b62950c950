"""A restore harms no other program, changes nothing before it refuses, and is not blocked by an old backup.

`site` is an endpoint with three tenants and one adapter each of ada and bruno. `site.trained` adds the person "42".
`site.lose` removes the folder "run" (adapters and consent records) or "data" (database and videos). `site.restore`
asserts the command's exit `code` and returns its output.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
import sqlalchemy as sa

from magicid import adapters, storage
from magicid.errors import StorageError
from magicid.operations.deletion import sweep
from magicid.people.privacy import blocks, consent, permission
from serve.backup import run_files
from serve.database import Database
from serve.records.block_audit import BlockAudit
from tests.ray_jobs import instant
from tests.serve.backup.site import Site, magicid
from tests.serve.earlier_databases import _first_release_database
from tests.serve.endpoint import publish
from tests.serve.enrolment_bench import ok


def execute(url: str, *statements: str) -> list:
    """Run the statements, and return the rows of the last one."""
    with closing(Database(url)) as database, database.session() as connection:
        *_, last = map(connection.exec_driver_sql, statements)
        return last.all() if last.returns_rows else []


def refusal(site: Site, url: str) -> str:
    """Return the error of a restore to this database, which must not have touched the run."""
    site.back_up()
    site.lose("run")
    output = site.restore(None, f"database={url}", code=2)
    assert not storage.exists(site.run.location)
    return output


def test_a_restore_leaves_another_programs_tables(site: Site, database_url: str) -> None:
    execute(database_url, "create table jobs as select 'invoice 17' as payload")
    assert "tables of another program: jobs" in refusal(site, database_url)
    assert execute(database_url, "select * from jobs") == [("invoice 17",)]


@pytest.mark.parametrize(
    "statement",
    [
        "create table Tenants (company text)",
        "create table secrets (name text, value text)",
        "create view usage as select 1",
        "create table alembic_version as select '0003' as version_num",
        "create table alembic_version as select 'f3a91c' as version_num",
    ],
)
def test_a_migration_changes_no_byte_of_another_programs_file(tmp_path: Path, statement: str) -> None:
    file = tmp_path / "app.sqlite"
    with closing(sqlite3.connect(file)) as connection:
        connection.execute(statement)
    before = file.read_bytes()
    with pytest.raises(StorageError, match=f"another program: {statement.split()[2].lower()}"):
        Database(f"sqlite:///{file}").migrate()
    assert file.read_bytes() == before


def test_a_table_is_foreign_even_beside_those_of_an_earlier_version(database_url: str) -> None:
    with closing(_first_release_database(database_url)) as database:
        execute(database_url, "create table enrolments (course text)")
        with pytest.raises(StorageError, match="another program: enrolments"):
            database.migrate()


def test_magicid_can_have_its_own_schema_beside_another_program(site: Site, make_postgres) -> None:
    url = make_postgres()
    execute(url, "create table jobs as select 17 as invoice", "create schema magicid")
    site.restore(site.back_up(), f"database={url}&options=-csearch_path=magicid")
    assert execute(url, "select invoice, (select count(*) from magicid.tenants) from jobs") == [(17, 3)]


def test_a_role_that_may_not_create_tables_is_refused_first(site: Site, make_postgres) -> None:
    url = make_postgres()
    role = sa.make_url(url).database
    execute(url, f"create role {role} login", "revoke create on schema public from public")
    assert "grant its role CREATE" in refusal(site, url.replace("postgres@", f"{role}@"))


def test_an_adapter_that_returns_is_reported(site: Site, monkeypatch) -> None:
    deleted = publish(site.run.location, "ada", "team-a", 2.0).version
    site.back_up()
    adapters.delete(site.run.location, "ada", deleted)
    sweep.delete(site.run.location, "bruno")
    monkeypatch.setattr(run_files, "_MAX_NAMED", 0)
    assert [line.split()[1] for line in site.restore().splitlines() if "adapters delete" in line] == [f"ada@{deleted}"]
    site.lose("run/adapters")
    assert "all 2 adapters return" in site.restore()


def test_a_further_training_of_a_restored_run_does_not_repeat_sft(site: Site) -> None:
    identity = site.trained()
    site.back_up()
    site.lose("run", "data")
    site.restore()
    ok(site.a.post("/v1/identities/42/train"))
    site.reconcile(after_s=60)
    outcome = instant.start("", Path(site.run.location))
    # The job runs only a second round of preference training, without the supervised stage (SFT).
    assert (outcome.trained, outcome.states(), outcome.rejected) == ([f"{identity}/hpo-2"], {identity: "done"}, [])
    assert adapters.list_manifests(site.run.location, identity)[-1][1]["metrics"]


def make_unreadable(monkeypatch, folder: Path, cause: type[OSError] = PermissionError) -> None:
    read_bytes = storage.read_bytes

    def read(location, *arguments):
        if Path(location).is_relative_to(folder):
            raise StorageError(f"cannot read {location}", "try again") from cause()
        return read_bytes(location, *arguments)

    monkeypatch.setattr(storage, "read_bytes", read)


@pytest.mark.parametrize("part", ["", "run"])
def test_an_unreadable_old_backup_blocks_nothing(site: Site, monkeypatch, part: str) -> None:
    consent.withdraw(site.run.location, "ada")
    sweep.delete(site.run.location, "bruno")
    old = site.back_up()
    make_unreadable(monkeypatch, old / part)
    site.back_up()
    site.back_up("--only-permissions")
    site.lose("run")
    assert f"the older backup {old.name} is skipped" in site.restore()
    assert all(map(permission.read(site.run.location).denial_reason, ("ada", "bruno")))


def test_neither_a_later_backup_nor_an_outage_is_skipped(site: Site, monkeypatch) -> None:
    old = site.back_up()
    new = site.back_up()
    with monkeypatch.context() as patch:
        make_unreadable(patch, new)
        assert f"the later backup {new.name} is unreadable" in site.restore(old, code=2)
        assert "cannot read" in site.restore(code=2)
    make_unreadable(monkeypatch, old, TimeoutError)
    assert "cannot read" in site.restore(code=2)


def test_a_block_by_command_is_audited_once_and_outlives_the_run(site: Site) -> None:
    run = site.run.location
    site.back_up()
    for name in ("ada", "bruno"):
        magicid("identities", "block", name, "--run", run, "--reference", "ticket-812")
    ok(site.root.delete("/v1/identities/bruno/block"))  # This is audited before the block that it lifts.
    blocks.block(run, "cy")
    sweep.delete(run, "cy")
    for _ in range(2):
        BlockAudit(site.endpoint.database, run).copy_new_events()
    log = [entry for entry in site.endpoint.audit.read() if "block" in entry.action]
    by_command = sorted(("identity.block", name) for name in ("ada", "bruno", blocks.id_hash("cy")))
    assert sorted((entry.action, entry.subject) for entry in log) == [*by_command, ("identity.unblock", "bruno")]
    assert "ticket-812" not in str(log)
    site.lose("run")
    site.restore()
    assert [event.identity_id for event in blocks.history(run)] == ["ada"]
