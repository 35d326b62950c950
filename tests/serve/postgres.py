"""A real PostgreSQL for tests, if one is installed, and fixtures for both kinds of database."""

from __future__ import annotations

import os
import pwd
import shutil
import subprocess
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psycopg
import pytest
from sqlalchemy import make_url

from serve.database import Database
from tests.programs import NO_POSTGRES, find_postgres, find_system_program
from tests.serve.compiled_statements import share_compiled_statements
from tests.serve.job_records import migrated_database

NEEDS_PASSWORD = "guarded"  # The only role whose password the server checks.
_OPTIONS = "-c listen_addresses= -c fsync=off -c max_connections=200"


def _as_plain_user(folder: Path) -> dict[str, Any]:
    """Return `subprocess` arguments that drop root, which PostgreSQL requires, and give that user the folder."""
    if os.geteuid() != 0:
        return {}
    nobody = pwd.getpwnam("nobody")
    os.chown(folder, nobody.pw_uid, nobody.pw_gid)
    return {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}


@pytest.fixture(scope="session")
def postgres_server() -> Iterator[str]:
    """Start a PostgreSQL server and yield the connection string of its `postgres` database."""
    with running_postgres() as folder:
        yield f"host={folder} user=postgres dbname=postgres"


def socket_of(folder):
    """Return the path of the socket on which a server listens in `folder`."""
    return f"{folder}/.s.PGSQL.5432"


@contextmanager
def pgbouncer(server_port):
    """Run PgBouncer in transaction mode with its default time limits, and yield the path of its socket."""
    program = find_system_program("pgbouncer") or pytest.skip("PgBouncer is not installed: run `apt install pgbouncer`")
    with tempfile.TemporaryDirectory(prefix="pg") as folder:
        settings = Path(folder, "pgbouncer.ini")
        settings.write_text(
            f"[databases]\n* = host=127.0.0.1 port={server_port} user=postgres\n[pgbouncer]\n"
            f"pool_mode = transaction\nauth_type = any\nunix_socket_dir = {folder}\nlisten_port = 5432\n"
        )
        with subprocess.Popen([program, "--quiet", settings], **_as_plain_user(Path(folder))) as process:
            try:
                while not os.path.exists(socket_of(folder)):
                    assert process.poll() is None
                    time.sleep(0.02)
                yield socket_of(folder)
            finally:
                process.kill()


@contextmanager
def running_postgres(is_standby=False):
    """Run a new PostgreSQL server, and yield the folder of its socket."""
    programs = find_postgres() or pytest.skip(NO_POSTGRES)
    folder = Path(tempfile.mkdtemp(prefix="pg"))  # The path is short because socket paths are limited.
    user = _as_plain_user(folder)

    def run(program: str, *arguments: str) -> None:
        command = [str(programs / program), "-D", str(folder / "data"), *arguments]
        environment = {"PATH": os.defpath, "LC_ALL": "C"}
        with (folder / "log").open("ab") as log:
            result = subprocess.run(command, cwd=folder, env=environment, stdout=log, stderr=log, **user)
        assert result.returncode == 0, (folder / "log").read_text()

    try:
        run("initdb", "--auth=trust", "--username=postgres", "--encoding=utf8", "--no-sync")
        (folder / "data/pg_hba.conf").write_text(f"local all {NEEDS_PASSWORD} scram-sha-256\nlocal all all trust\n")
        if is_standby:
            (folder / "data/standby.signal").touch()
        run("pg_ctl", "-w", "-o", f"{_OPTIONS} -k {folder}", "start")
        try:
            yield folder
        finally:
            run("pg_ctl", "-w", "-m", "immediate", "stop")
    finally:
        shutil.rmtree(folder)


@pytest.fixture(scope="session")
def make_postgres(postgres_server: str) -> Callable[..., str]:
    """Return a function that creates an empty database, or a copy of `template`, and returns its SQLAlchemy URL."""

    def create_database(template: str = "template1") -> str:
        name = f"test_{uuid.uuid4().hex}"
        with psycopg.connect(postgres_server, autocommit=True) as connection:
            strategy = "strategy file_copy" if connection.info.server_version >= 150000 else ""  # the earlier default
            connection.execute(f"create database {name} template {template} {strategy}".encode())
        host = psycopg.conninfo.conninfo_to_dict(postgres_server)["host"]
        return f"postgresql+psycopg://postgres@/{name}?host={host}"

    return create_database


@pytest.fixture(scope="session")
def postgres_template(make_postgres: Callable[..., str]) -> str:
    """Return the name of a migrated database, which is quicker to copy than to migrate."""
    template = migrated_database(make_postgres())
    template.close()
    return template.engine.url.database


@pytest.fixture(params=["sqlite", "postgresql"])
def database_url(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """Yield the URL of a new database, once for SQLite and once for PostgreSQL.

    The database is empty, unless the test also uses the fixture `database`.
    """
    if request.param == "sqlite":
        yield f"sqlite:///{tmp_path / 'records.sqlite'}"
        return
    server, create_database = map(request.getfixturevalue, ("postgres_server", "make_postgres"))
    template = request.getfixturevalue("postgres_template") if "database" in request.fixturenames else "template1"
    yield (url := create_database(template))
    drop_database(server, url)


def drop_database(server, url):
    """Drop a database. Hundreds would otherwise be written to the disk, and take half a minute to remove."""
    with psycopg.connect(server, autocommit=True) as connection:
        connection.execute(f"drop database if exists {make_url(url).database} with (force)".encode())


@pytest.fixture
def database(database_url: str) -> Iterator[Database]:
    """Yield a migrated database, once for SQLite and once for PostgreSQL."""
    is_copy_of_template = database_url.startswith("postgresql")
    database = Database(database_url) if is_copy_of_template else migrated_database(database_url)
    share_compiled_statements(database)
    yield database
    database.close()
