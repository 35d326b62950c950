"""A pytest plugin with which a test file that is named on the command line also runs its slow tests.

The default selection in pyproject.toml accepts a slow test with the marker `in_named_file`. An explicit `-m` replaces
that selection, so the Make targets that pass one are not affected.
"""

from __future__ import annotations

import pytest


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "in_named_file: added to the tests of a file that the command line names")


@pytest.hookimpl(tryfirst=True)  # pytest deselects tests by their markers in the same hook.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    named = {(config.invocation_params.dir / argument.partition("::")[0]).resolve() for argument in config.args}
    for item in items:
        if item.path.resolve() in named:
            item.add_marker("in_named_file")
