"""How two workers share the tests (`make test`), and how properties are tried."""

from __future__ import annotations

import pytest
from hypothesis import settings

settings.register_profile("same", derandomize=True, deadline=None)  # the same examples every time
settings.load_profile("same")

# The simulated GPU needs a C++ compiler and changes torch for the whole process, so it is collected only by name.
collect_ignore = ["simulated_gpu"]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """A file stays on one worker, for its fixtures. All that starts Ray is on the same one, and comes first."""
    for item in items:
        if not item.get_closest_marker("xdist_group"):
            item.add_marker(pytest.mark.xdist_group(item.nodeid.split("::")[0]))
    items.sort(key=lambda item: item.get_closest_marker("xdist_group").args != ("ray",))
