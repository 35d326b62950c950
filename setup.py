"""Records the commit in wheels and source distributions. pyproject.toml has the rest of the build."""

import runpy
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

version = runpy.run_path("magicid/version.py")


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


setup(cmdclass={"build_py": BuildWithCommit, "sdist": SdistWithCommit})
