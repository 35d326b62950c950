"""Writes the test people for the job behind the headline results, and saves that job's results in docs/results/."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import typer
from PIL import Image

from magicid.evaluation import results, verified
from magicid.evaluation.verdict import Assessor, State
from magicid.laboratory.people import CLASS_WORD, people
from magicid.runs import ledger
from magicid.runs.directory import Run

DATA = Path(__file__).parents[1] / "results"
app = typer.Typer(help=__doc__, add_completion=False)


@app.command("people")
def write_people(folder: Path, development: bool = False) -> None:
    """Write the photos of the eight test people or the four development people, and their manifest people.jsonl."""
    rows = []
    for person in people("dev", 4) if development else people("third", 8):
        (folder / person.name).mkdir(parents=True, exist_ok=True)
        photos = [f"{person.name}/{number:02d}.png" for number in range(1, len(person.photos) + 1)]
        for name, pixels in zip(photos, person.photos, strict=True):
            Image.fromarray(pixels).save(folder / name)
        rows.append(
            {
                "id": person.name,
                "owner": "face-world",
                "photos": photos,
                "captions": person.captions,
                "class_word": CLASS_WORD,
                "consent_status": "granted",
                "consent": "synthetic:face-world",
            }
        )
    (folder / "people.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")


@app.command()
def save(location: str, out: Path = DATA) -> None:
    """Save a finished run's held-out metrics as job.parquet, and everyone's verdict as job.json.

    A person who failed has a verdict, but no clips. The published adapter's clips get the method `published`, because
    a job can also publish the SFT adapter.
    """
    run = Run(location)
    assessor = Assessor(run, ledger.read(run))
    rejected = {name for name, rows in assessor.rejected.items() if any(row.kind == "identity" for row in rows)}
    verdicts = [assessor.assess(name) for name in sorted(assessor.records)]
    verdicts += [assessor.without_files(name) for name in sorted(rejected - set(assessor.records))]
    if not verdicts or any(verdict.state is State.UNFINISHED for verdict in verdicts):
        raise typer.BadParameter(f"{location} holds no finished run; let its job finish first")
    clips = []
    for verdict in verdicts:
        if verdict.version:
            rows = verified.read_held_out(run, verdict.identity_id, verdict.version)
            clips += [row for row in rows if row.method in ("base", "sft")]
            clips += [replace(row, method="published") for row in verified.of_version(rows, verdict.version)]
    results.write(str(out / "job.parquet"), clips)
    summary = {
        verdict.identity_id: {
            "state": verdict.state.label,
            "problems": [{"code": problem.code, "message": problem.problem} for problem in verdict.problems],
        }
        for verdict in verdicts
    }
    (out / "job.json").write_text(json.dumps(summary, indent=2) + "\n", encoding="utf-8")


if __name__ == "__main__":
    app()
