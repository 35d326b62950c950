"""Starts MinIO and PostgreSQL on hosts."""

from __future__ import annotations

import secrets
import shutil

import pytest

from tests.hosts.host import Host, wait_for
from tests.programs import NO_MINIO, NO_POSTGRES, find_minio, find_postgres

AS_NOBODY = "setpriv --reuid=nobody --regid=nogroup --clear-groups"  # PostgreSQL does not run as root.
MINIO_TRASH_S = 300  # MinIO first empties its trash of deleted objects this long after its start.


def start_minio(host: Host) -> dict[str, str]:
    """Start MinIO at port 9000 with the bucket s3://bucket, and return the environment variables for its clients."""
    program = find_minio() or pytest.skip(NO_MINIO)
    if host.run(f"test -x '{program}'", check=False).returncode:  # The host's own /tmp can hide it.
        shutil.copy(program, host.data / "minio")
        program = "./minio"
    (host.data / "s3/bucket").mkdir(parents=True)
    secret = secrets.token_hex(16)
    url = f"http://{host.address}:9000"
    settings = f"MINIO_ROOT_USER=magicid MINIO_ROOT_PASSWORD={secret} MINIO_UPDATE=off MINIO_BROWSER=off"
    settings += " MINIO_API_DELETE_CLEANUP_INTERVAL=1s"  # This applies only after the first clean-up.
    log = host.start(f"{settings} '{program}' server s3 --address {host.address}:9000", "minio")
    probe = f"curl -sf {url}/minio/health/cluster"
    assert wait_for(lambda: host.run(probe, check=False).returncode == 0, 120), log.read_text()
    return {"AWS_ENDPOINT_URL": url, "AWS_ACCESS_KEY_ID": "magicid", "AWS_SECRET_ACCESS_KEY": secret}


def start_postgres(host: Host) -> str:
    """Start PostgreSQL at port 5432 with its default time limits, and return the URL for `database=`."""
    programs = f"{AS_NOBODY} {find_postgres() or pytest.skip(NO_POSTGRES)}"
    host.run(
        f"install -d -o nobody pg && {programs}/initdb -D pg -U magicid -A trust --no-sync"
        " && echo 'host all all samenet trust' >>pg/pg_hba.conf"
        f" && {programs}/pg_ctl -D pg -l pg/log -o '-F -k /tmp -h {host.address}' start"
    )
    return f"postgresql+psycopg://magicid@{host.address}/postgres"
