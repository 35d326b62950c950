"""The tiny pipeline folders, for the tests that train the shipped recipes' models."""

from tests.models.backbones.conftest import folders  # noqa: F401 (pytest finds fixtures by name)
