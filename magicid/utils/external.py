"""The trust rule for code from other packages, which recipes name as `package.module:ATTRIBUTE`.

An import runs code, so an import path is only text until the operator allows it, either in their own recipe or in an
environment variable. Others may be able to edit a run's stored recipe or a recipe at a URL, so those allow nothing.
"""

from __future__ import annotations

import os
import pkgutil
import re
from dataclasses import dataclass

from magicid.errors import BackboneError, MagicIDError, RewardError, error_message

_allowed: set[str] = set()


def is_import_path(kind: str) -> bool:
    """Return whether a recipe's value has the form `package.module:ATTRIBUTE`."""
    return re.fullmatch(r"\w+(\.\w+)*:\w+", kind) is not None


def allow(path: str) -> None:
    """Let this process import a path. Call this only with a path that comes from the operator."""
    _allowed.add(path)


@dataclass(frozen=True)
class ExtensionPoint:
    """A recipe key that may name code in another package.

    Attributes:
        noun: What messages call that code.
        variable: The environment variable in which the operator lists allowed paths.
    """

    noun: str
    key: str
    variable: str
    error: type[MagicIDError]

    def is_allowed(self, path: str) -> bool:
        """Return whether the operator has allowed this import path."""
        return path in _allowed or path in os.environ.get(self.variable, "").replace(",", " ").split()

    def load(self, path: str) -> object:
        """Return the object at an import path. Raises `error` if it is not allowed or cannot be imported."""
        if not self.is_allowed(path):
            raise self.error(
                f"the {self.noun} {path} is in another package, which a URL or a run's recipe.toml alone cannot import",
                f"if you trust it, set {self.variable}={path}, or give your recipe as a local file with another name",
            )
        try:
            return pkgutil.resolve_name(path)
        except Exception as error:  # The module's own code may raise anything.
            raise self.error(
                f"cannot import the {self.noun} {path}: {error_message(error)}",
                f"install its package on every node, or correct {self.key}",
            ) from error


VIDEO_MODELS = ExtensionPoint("video model", "backbone.kind", "MAGICID_VIDEO_MODELS", BackboneError)
REWARDS = ExtensionPoint("reward", "rewards.extra", "MAGICID_REWARDS", RewardError)
