"""A fixture for test files in which every test would otherwise load the same face models again."""

import functools

import pytest

from magicid.rewards.identity import IdentityReward


@pytest.fixture(scope="module", autouse=True)
def cached_face_models():
    """Cache the face models by folder and options. The importing module's tests share them and must not modify them."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(IdentityReward, "from_pretrained", functools.cache(IdentityReward.from_pretrained))
        yield
