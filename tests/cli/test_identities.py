"""Tests of `magicid identities list` and `check`: pagination, rejection reasons and the photo check before a run."""

from __future__ import annotations

import base64
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from magicid.cli import app

cli = CliRunner()
WIDE = {"COLUMNS": "300"}
EXAMPLES = Path(__file__).parents[2] / "examples" / "identities"


def test_a_long_manifest_is_summarised_and_paginated(tmp_path: Path) -> None:
    people = tmp_path / "people.csv"
    rows = (f"p{number:03},studio-{number % 2},1.png;2.png;3.png\n" for number in range(120))
    people.write_text("id,owner,photos\n" + "".join(rows))
    first = cli.invoke(app, ["identities", str(people)], env=WIDE).output
    assert first.startswith("120 of 120 identities passed the manifest checks: 360 photos of 2 owners\n")
    assert first.endswith("page 1 of 3; --page 2 shows more\n")
    last = cli.invoke(app, ["identities", str(people), "--page", "3"], env=WIDE).output
    assert re.findall(r"^p\d+", last, re.MULTILINE) == [f"p{number}" for number in range(100, 120)]


@pytest.mark.slow
def test_an_ascii_terminal_shows_escaped_names(tmp_path: Path) -> None:
    (tmp_path / "people.csv").write_text("id,owner,photos\nada,Müller,1.png;2.png;3.png\n", encoding="utf-8")
    command = [sys.executable, "-m", "magicid.cli", "identities", str(tmp_path / "people.csv")]
    shown = subprocess.run(command, env={**os.environ, "PYTHONIOENCODING": "ascii"}, capture_output=True, check=True)
    assert rb"M\xfcller" in shown.stdout


def test_rejected_identities_are_counted_by_reason(tmp_path: Path) -> None:
    people = tmp_path / "people.csv"
    rows = [f"p{number},no,a.png;b.png;c.png\n" for number in range(3)] + [
        f"p{number} x,yes,a.png\n" for number in (1, 2)
    ]
    people.write_text("id,consent,photos\n" + "".join(rows))
    command = ["identities", "check", str(people), "--out", str(tmp_path / "people.html"), "--workers", "1"]
    counts = re.findall(r"^(\d) +(\S.*?) *$", cli.invoke(app, command, env=WIDE).output, re.MULTILINE)
    assert counts[:2] == [
        ("3", "… has not consented: the manifest's column consent says 'no'"),
        ("2", "people.csv row …: id '…' cannot be used"),
    ]


def test_a_missing_photo_folder_is_reported(tmp_path: Path) -> None:
    (tmp_path / "people.csv").write_text("id,photos,consent\nada,Ada/,yes\nbruno,bruno,yes\n")
    output = cli.invoke(app, ["identities", str(tmp_path / "people.csv")], env=WIDE).output
    assert f"there is no folder {tmp_path}/Ada/" in output
    assert f"there is no folder {tmp_path}/bruno" in output


@pytest.mark.slow
def test_photos_are_checked_before_a_run(tmp_path: Path) -> None:
    people = tmp_path / "people"
    shutil.copytree(EXAMPLES / "ada", people / "ada")
    shutil.copytree(EXAMPLES / "bruno", people / "bruno")
    for photo in sorted((people / "bruno").glob("*.png"))[1:]:
        photo.write_bytes(b"<html>403 Forbidden</html>")
    for name in ("01.png", "02.png"):
        shutil.copy(EXAMPLES / "bruno" / name, people / "ada" / f"0{name}")
    (people / "ada" / "01.txt").write_text("a {class_word} in a garden")
    out = tmp_path / "people.html"
    (people / "ada" / "02.txt").write_text("a bald person in a garden")
    (prompts := tmp_path / "prompts.txt").write_text("a man nods his head\na man talks")
    options = ["--workers", "1", f"--prompts.file={prompts}", "--prompts.training=1", "--prompts.heldout=1"]
    result = cli.invoke(app, ["identities", "check", str(people), "--out", str(out), *options], env=WIDE)
    assert result.exit_code == 1, result.output
    assert f"1 of 2 identities can be trained; see their photos in {out}" in result.output
    assert re.search(r"warning ada: two people appear often: .* ada/0\d.png \(5 photos\) is chosen", result.output)
    assert "bruno has 1 usable photos" in result.output
    page = out.read_text()
    for finding in ("ada/02.png describes lasting traits (hair)", "line 1 has a pronoun"):
        assert finding in result.output
        assert finding in page
    assert "<b>bruno</b>" in page
    assert "<figcaption>a person in a garden</figcaption>" in page
    pictures = re.findall(r"data:image/jpeg;base64,([^\"]+)", page)
    assert len(pictures) == len(list((EXAMPLES / "ada").glob("*.png")))
    assert base64.b64decode(pictures[0]).startswith(b"\xff\xd8")
