from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from serve.backup import folders
from tests.serve import endpoint
from tests.serve.backup.site import Site


@pytest.fixture(autouse=True)
def _instant(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(endpoint, "BASE_SHA256", "base")  # The instant job writes this hash into its adapters.
    monkeypatch.setattr(folders, "NAME_FORMAT", f"{folders.NAME_FORMAT}%f")  # No backup waits for the next second.


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path)
    yield site
    site.endpoint.database.close()
