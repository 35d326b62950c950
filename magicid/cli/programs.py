"""The commands that start programs of the ray_jobs and serve packages, such as `magicid run` and `magicid serve`.

A program is imported only when its command runs, so the library works without Ray and `--help` loads nothing heavy.
Unlike `python -m` and Ray's workers, these commands do not look for packages in the working directory first.
"""

from __future__ import annotations

import importlib
import importlib.machinery
import os
import sys
from collections.abc import Callable

import typer

from magicid.errors import MagicIDError
from magicid.utils.terminal import exits_on_error

PROGRAMS = {
    "run": ("ray_jobs.customize", "Train one LoRA adapter per identity, locally or inside a Ray cluster."),
    "pilot": ("ray_jobs.pilot", "Train variants of a recipe for a few people, and compare them."),
    "submit": ("ray_jobs.submit", "Submit a run, a pilot or a batch to a Ray cluster, or follow its running job."),
    "batch": ("ray_jobs.generate", "Generate the videos of a table into a folder or bucket."),
    "serve": ("serve.local", "Serve a run's adapters on this machine, with an HTTP API and a web page."),
    "review": ("serve.review", "Review a run's test clips in a browser, and approve or reject each person."),
    "admin": ("serve.admin", "Manage the endpoint's tenants, API keys and grants, and read its audit log."),
}
"""Maps each command's name to (implementing module, help text). The modules can also be run with `python -m`."""

# Pass all arguments to the program, including `--help`.
_PASS_THROUGH = {"allow_extra_args": True, "ignore_unknown_options": True, "help_option_names": []}


def register(app: typer.Typer) -> None:
    """Add the commands of `PROGRAMS` to `app`."""
    for name, (module, help_text) in PROGRAMS.items():
        app.command(name, help=help_text, context_settings=_PASS_THROUGH)(_program(name, module))


def _program(name: str, module: str) -> Callable[[typer.Context], None]:
    @exits_on_error
    def start(context: typer.Context) -> None:
        check_packages(os.getcwd())
        sys.argv = [f"{sys.argv[0]} {name}", *context.args]
        importlib.import_module(module).app()

    return start


def check_packages(folder: str) -> None:
    """Check that nothing in `folder` has the name of one of the packages `magicid`, `ray_jobs` and `serve`.

    Ray's workers search the working directory first, so they would import that file or folder instead of the package.

    Raises:
        MagicIDError: a file or folder, such as `serve.py`, shadows a package.
    """
    for name in ("magicid", "ray_jobs", "serve"):
        spec = importlib.machinery.PathFinder.find_spec(name, [folder, *sys.path])
        installed_path = str(importlib.import_module(name).__file__)
        if spec is not None and os.path.realpath(spec.origin or folder) != os.path.realpath(installed_path):
            raise MagicIDError(
                f"{name} in {folder} shadows magicid's package {name} for Ray's workers",
                "rename it, or run this command in another folder",
            )
