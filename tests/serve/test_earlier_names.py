"""The names that programs could import from earlier versions still exist."""

from magicid.runs import lock
from magicid.runs.directory import Run
from serve.api import models


def test_the_package_of_models_exports_the_names_of_the_former_module():
    names = {"VideoError", "PersonLikeness", "ErrorDetail", "People", "Metadata", "UnknownWords", "PromptWarning"}
    names |= {"MAX_PROMPT", "MAX_METADATA_KEY", "MAX_METADATA_KEYS", "MAX_METADATA_VALUE"}
    assert names <= {*vars(models)} & {*models.__all__}


def test_the_holder_of_a_lock_can_check_it(tmp_path):
    run = Run(str(tmp_path))
    with lock.hold_rewrite_lock(run):
        assert lock.check_held(run) is None
