"""Finds the programs that tests need but `make setup` cannot install.

As a script, it prints the packages of the missing ones for `.ci/install-programs`.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

# The headless shell needs the least CPU time. Chrome comes next, because some builds of Chromium cannot play H.264.
BROWSERS = ("chromium-headless-shell", "google-chrome", "chromium", "chromium-browser", "chrome")
NO_BROWSER = f"no browser found: none of {', '.join(BROWSERS)} is on PATH"
NO_POSTGRES = "PostgreSQL is not installed: run `apt install postgresql`, or put conda-forge's `postgresql` on the PATH"
NO_MINIO = "MinIO is missing: run `micromamba create -y -p build/minio -c conda-forge minio-server`"
NO_HELM = "Helm is missing: run `micromamba create -y -p build/helm -c conda-forge kubernetes-helm`"
_DEBIAN = Path("/usr/lib/postgresql")  # Debian keeps the server programs off the PATH.


def low_cpu_go_environment() -> dict[str, str]:
    """Return an environment in which Helm and promtool save CPU time with one thread and less garbage collection."""
    return os.environ | {"GOMAXPROCS": "1", "GOGC": "400"}


def find_browser() -> str | None:
    """Return the path of the first of `BROWSERS` that is on the PATH, if there is one."""
    return next(filter(None, map(shutil.which, BROWSERS)), None)


def find_postgres() -> Path | None:
    """Return the folder of the `postgres` on the PATH, or else that of Debian's newest version, if there is one."""
    packaged = max(_DEBIAN.glob("[0-9][0-9]/bin/postgres"), default=None)
    program = shutil.which("postgres") or packaged
    return Path(program).resolve().parent if program else None


def find_minio() -> str | None:
    """Return the path of the `minio` on the PATH, or else in build/minio, if there is one."""
    return find_conda_program("minio", "minio")


def find_helm() -> str | None:
    """Return the path of the `helm` on the PATH, or else in build/helm, if there is one."""
    return find_conda_program("helm", "helm")


def find_conda_program(name: str, environment: str) -> str | None:
    """Return the path of a program on the PATH, or else in the folder build/`environment`, if there is one."""
    return shutil.which(name) or shutil.which(name, path=Path(__file__).parents[1] / "build" / environment / "bin")


def find_system_program(name: str) -> str | None:
    """Return the path of a program on the PATH or in /usr/sbin, which only root's PATH includes."""
    return shutil.which(name) or shutil.which(name, path="/usr/sbin")


if __name__ == "__main__":
    found = {"chromium-headless-shell": find_browser(), "postgresql": find_postgres(), "minio-server": find_minio()}
    found["kubernetes-helm"] = find_helm()
    found |= {name: shutil.which(name) for name in ("curl", "g++", "jq", "npm", "openssl", "promtool")}
    system_programs = {"iproute2": "ip", "nftables": "nft", "pgbouncer": "pgbouncer"}
    found |= {package: find_system_program(name) for package, name in system_programs.items()}
    print(*(package for package, path in found.items() if path is None))
