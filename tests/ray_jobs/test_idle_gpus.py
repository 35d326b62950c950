"""Prepared token groups outlive a pass only if it succeeds."""

import threading
from unittest.mock import Mock

import pytest

from ray_jobs.idle_gpus import IdleGpus


def test_only_a_failed_pass_releases_the_prepared_groups():
    idle, groups = IdleGpus(None, None, None, None), Mock()
    idle._prepared[threading.get_ident()] = groups
    with idle.releasing_on_error():
        pass
    groups.close.assert_not_called()
    with pytest.raises(OSError, match="outage"), idle.releasing_on_error():
        raise OSError("outage")
    groups.close.assert_called_once()
