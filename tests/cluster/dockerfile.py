"""Reads the environment, the packages and the user from the Dockerfile."""

from __future__ import annotations

import re
import shlex

from tests.cluster.manifests import CLUSTER

DOCKERFILE = (CLUSTER / "Dockerfile").read_text()
INSTRUCTIONS = [
    " ".join(line.split())
    for line in re.sub(r"\\\n", " ", DOCKERFILE).splitlines()
    if line and not line.startswith("#")
]
FINAL = INSTRUCTIONS[max(i for i, line in enumerate(INSTRUCTIONS) if line.startswith("FROM")) :]


def _arguments(instruction: str) -> list[str]:
    """Return the arguments of each use of an instruction in the final stage."""
    return [line.partition(" ")[2] for line in FINAL if line.startswith(f"{instruction} ")]


def user() -> int:
    """Return the UID that the image runs as."""
    (number,) = _arguments("USER")
    return int(number)


def environment() -> dict[str, str]:
    """Return the image's environment variables."""
    return dict(word.split("=", 1) for line in _arguments("ENV") for word in shlex.split(line))


def packages() -> set[str]:
    """Return the Debian packages that the image adds to its base."""
    (names,) = re.findall(r"apt-get install --yes --no-install-recommends ([\w .+-]+?) &&", " ".join(FINAL))
    return set(names.split())
