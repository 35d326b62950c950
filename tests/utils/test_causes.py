"""An error's chain of causes is walked to its end, even if it has a cycle."""

import pytest

from magicid import storage
from magicid.errors import StorageError
from magicid.utils._causes import causes


def raise_in_a_cycle():
    """Raise an error whose context has that error as its cause."""
    try:
        try:
            raise PermissionError("denied")
        except PermissionError as first:
            raise ValueError("wrapped") from first
    except ValueError as wrapper:
        raise wrapper.__cause__  # noqa: B904 -- This makes the cycle.


def test_a_cycle_yields_each_error_once():
    with pytest.raises(PermissionError) as raised:
        raise_in_a_cycle()
    assert [str(cause) for cause in causes(raised.value)] == ["denied"]
    assert [str(cause) for cause in causes(raised.value, with_context=True)] == ["denied", "wrapped"]


@pytest.mark.timeout(60)
def test_a_storage_error_with_a_cycle_is_reported():
    with pytest.raises(StorageError, match="cannot read file: denied"), storage.wrap_storage_errors("read", "file", ""):
        raise_in_a_cycle()
