"""What a team does with a delivered batch."""

import json
from pathlib import Path
from types import SimpleNamespace

from typer.testing import CliRunner

from magicid.cli import app


def move(campaign, source, target):
    """Move a file. Both paths are relative to the destination."""
    (campaign.out / target).parent.mkdir(parents=True, exist_ok=True)
    return (campaign.out / source).rename(campaign.out / target)


def delete(campaign, person, *options):
    """Delete a person. Return the run's entry in the proof, with the exit code, the output and the removed videos."""
    proof = Path(campaign.run).with_name("proof.json")
    command = ["identities", "delete", person, "--run", campaign.run, "--yes", "--proof", proof, *options]
    result = CliRunner().invoke(app, list(map(str, command)), catch_exceptions=False)
    (report,) = json.loads(proof.read_text())["runs"]
    videos = sorted(name.removeprefix(f"{campaign.out}/") for name in report["removed"] if name.endswith(".mp4"))
    return SimpleNamespace(code=result.exit_code, output=result.output, videos=videos, **report)


def interrupt(*_):
    raise KeyboardInterrupt
