"""An endpoint with enrolment whose job is instant, and the commands that back it up and restore it."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

from typer.testing import CliRunner

from magicid import storage
from magicid.cli import app
from tests.ray_jobs import instant
from tests.serve.enrolment_bench import Bench, ok

# The backup on one machine, as the manual of earlier versions described it.
EARLIER_BACKUP = """
to=backup/$(date +%F-%H%M%S); mkdir -p $to
python -c "import sqlite3 as s; s.connect('data/records.sqlite').backup(s.connect('$to/records.sqlite'))"
cp -a data/clips data/certificate $to/
mkdir $to/run; cp -a run/{run.json,recipe.toml,adapters,identities} $to/run/
for part in uploads consent erased; do [ ! -e run/$part ] || cp -a run/$part $to/run/; done
"""


def shell(script: str, folder: Path, **environment: str) -> None:
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    subprocess.run(["bash", "-ec", script], cwd=folder, env={**os.environ, "PATH": path, **environment}, check=True)


def magicid(*arguments: object, code: int = 0) -> str:
    result = CliRunner().invoke(app, list(map(str, arguments)), catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.output


class Site(Bench):
    """A `Bench` in a folder with `run`, `data` and `backup`."""

    def __init__(self, folder: Path, **settings):
        super().__init__(folder, **settings)
        self.folder = folder
        self.settings = [f"adapters={folder}/run", f"data={folder}/data", f"database={settings.get('database', '')}"]
        (folder / "data/clips").mkdir(exist_ok=True)

    def back_up(self, *options: str) -> Path:
        return Path(magicid("backup", self.folder / "backup", *self.settings, *options).split()[-1])

    def back_up_as_earlier_versions_did(self) -> None:
        for name, content in (("run.json", b"{}"), ("recipe.toml", b"")):  # The commands expect that a job has run.
            storage.create_bytes(self.run.path(name), content)
        (self.folder / "run/identities").mkdir(exist_ok=True)
        shell(EARLIER_BACKUP, self.folder)

    def lose(self, *parts: str) -> None:
        """Stop the endpoint, and remove these folders."""
        self.endpoint.database.close()
        for part in parts:
            shutil.rmtree(self.folder / part)

    def restore(self, backup: Path | None = None, *options: str, code: int = 0) -> str:
        """Stop the endpoint, restore a backup and start it again. Return the command's output."""
        self.endpoint.database.close()
        output = magicid("restore", backup or self.folder / "backup", *self.settings, *options, "--yes", code=code)
        self.endpoint.tenants._clear_key_cache()
        self.restart_dispatcher()
        return output

    def work(self) -> list[str]:
        """Run the job that the queue asks for until the endpoint has seen its end. Return whom it published."""
        self.reconcile(after_s=60)
        published = instant.start("", Path(self.run.location)).published
        for _ in range(3):
            self.reconcile(after_s=60)
        return published

    def trained(self, name: str = "42") -> str:
        identity = self.enrol(self.a, name)
        assert self.work() == [identity]
        return identity

    def request_video(self, identity: str):
        return self.a.post("/v1/videos", json={"model": f"face-world:{identity}", "prompt": "a person nods"})

    def video(self, identity: str) -> str:
        ok(self.request_video(identity))
        return self.endpoint.finish(self.endpoint.claim()).id

    def charged(self) -> float:
        return sum(row["training_gpu_seconds"] for row in ok(self.a.get("/v1/usage"))["data"])

    def traces(self, text: str) -> list[str]:
        """Return the files of the run and the clips that have the text in their path or in their content."""
        folders = (self.folder / "run", self.folder / "data/clips")
        paths = [folder / name for folder in folders for name in storage.list_relative(folder)]
        return [str(path) for path in paths if text in str(path) or text.encode() in path.read_bytes()]
