"""Narrow Wan models for the tests of a replica on several GPUs."""

import functools

import pytest

from tests.tiny_models import tiny_folder, tiny_recipe


@pytest.fixture(scope="session")
def narrow(tmp_path_factory):
    """Return a function from the name of a built-in recipe to its narrow version."""
    return functools.cache(lambda name: tiny_recipe(name, tiny_folder(name, tmp_path_factory.mktemp(name))))
