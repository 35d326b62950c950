"""The linter's rule for private names sees every form of import."""

from __future__ import annotations

import pytest

from tests.interface.private_names import foreign_private_names

MODULES = {"app", "app.files", "app.store", "app.store._cache", "app.store.rows"}


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("from app.files import read, _probe", ["app.files._probe"]),
        ("def f():\n    from app.files import _probe as probe", ["app.files._probe"]),
        ("from app import files as stored\nstored._probe.clear()", ["app.files._probe"]),
        ("import app.files\napp.files._probe", ["app.files._probe"]),
        ("import app.files as files\nfiles._probe", ["app.files._probe"]),
        ("from app.store._cache import _SIZE", ["app.store._cache._SIZE"]),
        ("from .rows import _parse\nfrom .. import files\nfiles._probe", ["app.store.rows._parse", "app.files._probe"]),
        ("from app.store import _cache\n_cache.clear()", []),
        ("from app import store\nstore._cache.clear(store.__name__)", []),
        ("import os\nos._exit(self._code)", []),
    ],
)
def test_only_private_names_of_the_projects_other_modules_are_reported(source: str, expected: list[str]) -> None:
    assert [name for _, name in foreign_private_names(source, "app.store", MODULES)] == expected
