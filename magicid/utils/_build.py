"""The setuptools commands that record the commit in wheels and source distributions. pyproject.toml names them."""

import runpy
from pathlib import Path

from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

# The package cannot be imported while it is built.
version = runpy.run_path(str(Path(__file__).parents[1] / "version.py"))


def record_commit(folder: str) -> None:
    Path(folder, version["COMMIT_FILE"]).write_text(version["commit"]() + "\n")


class BuildWithCommit(build_py):
    def run(self) -> None:
        super().run()
        if not self.editable_mode:  # an editable installation follows its checkout
            record_commit(self.build_lib)


class SdistWithCommit(sdist):
    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        super().make_release_tree(base_dir, files)
        record_commit(base_dir)
