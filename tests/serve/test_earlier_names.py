"""The names that programs could import from earlier versions still exist."""

from magicid.runs import lock
from magicid.runs.directory import Run


def test_the_holder_of_a_lock_can_check_it(tmp_path):
    run = Run(str(tmp_path))
    with lock.hold_rewrite_lock(run):
        assert lock.check_held(run) is None
