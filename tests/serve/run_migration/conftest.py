from __future__ import annotations

import pytest

from magicid.people.privacy import consent
from tests.serve.backup.conftest import _instant  # noqa: F401  # The backup tests' fixture applies here too.
from tests.serve.backup.site import magicid
from tests.serve.run_migration.deployment import Deployment
from tests.serve.run_migration.small_run import add_person


@pytest.fixture
def site(tmp_path):
    deployment = Deployment(tmp_path)
    yield deployment
    deployment.endpoint.database.close()


@pytest.fixture
def runs(tmp_path):
    """Two linked runs on separate disks, without a database. The first is active, and both hold ada."""
    old, new = (str(tmp_path / disk / "run") for disk in ("first", "second"))
    consent.grant(old, "ada", "form-1")
    add_person(old, "ada")
    magicid("migrate", old, new)
    return old, new
