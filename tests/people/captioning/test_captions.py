"""Tests for captioning photos with the package's small vision-language model for cartoon faces.

The model is loaded as in production. In a caption, the placeholder `{class_word}` stands for the person's noun, such as
"woman". `with_token` inserts it into the model's answer.
"""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import pytest
from typer.testing import CliRunner

from magicid.cli import app
from magicid.people.captioning.captions import with_token
from magicid.people.identities import read_manifest

EXAMPLES = Path(__file__).parents[3] / "examples" / "identities"
cli = CliRunner()


@pytest.mark.parametrize(
    ("model_output", "class_word", "caption"),
    [
        ("a person in the snow", "person", "a {class_word} in the snow"),
        ("An old man in a kitchen.", "old man", "An {class_word} in a kitchen"),
        ("A Woman on a beach", "singer", "A {class_word} on a beach"),
        ("a personal note, and a person", "person", "a personal note, and a {class_word}"),
        ("a man beside a man", "man", "a {class_word} beside a man"),
        ("An astronaut smiles.", "woman", "A {class_word}: an astronaut smiles"),
        ("A bride and a man", "woman", "A {class_word}: a bride and a man"),
        ("A man on a pier, and a person", "person", "A {class_word} on a pier, and a person"),
        ("", "person", ""),
        (
            "The image shows a tall, smiling man by a boy",
            "man",
            "The image shows a tall, smiling {class_word} by a boy",
        ),
        ("This is a close-up photo of a woman", "woman", "This is a close-up photo of a {class_word}"),
        ("Before a statue of a man, a man waves", "man", "Before a statue of a man, a {class_word} waves"),
        ("Smiling man on a pier, a boy behind him", "man", "Smiling {class_word} on a pier, a boy behind him"),
    ],
)
def test_the_word_for_the_person_becomes_the_placeholder(model_output: str, class_word: str, caption: str) -> None:
    assert with_token(model_output, class_word) == caption


@pytest.mark.parametrize("class_word", ["person", "man", "woman"])
@pytest.mark.parametrize(
    "answer",
    [
        "A bride stands before a statue of a man",
        "A bride, and a man",
        "A chef waves, and a woman watches",
        "A chef waves. A person watches",
        "A man's hat lies beside a bride",
        "A man-made lake surrounds a swimmer",
        "A portrait of a woman hangs behind a chef",
        "The photo shows a bride beside a person",
        "astronaut greets man",
    ],
)
def test_only_the_subject_becomes_the_placeholder(answer, class_word):
    assert with_token(answer, class_word) == f"A {{class_word}}: {answer[0].lower()}{answer[1:]}"


def test_missing_captions_are_added_and_existing_ones_are_kept(tmp_path: Path) -> None:
    (truth,) = [json.loads(line) for line in (EXAMPLES / "manifest.jsonl").read_text().splitlines() if '"ada"' in line]
    shutil.copytree(EXAMPLES / "ada", tmp_path / "ada")
    (tmp_path / "ada" / "02.png").write_text("this is no picture")
    row = {
        **truth,
        "captions": ["mine: a {class_word}", "", "", "", ""],
        "deadline": "2030-01-01T00:00:00+00:00",
        "recipe.hpo.beta": 9,
    }
    (tmp_path / "people.jsonl").write_text(json.dumps(row) + "\n")
    out = str(tmp_path / "captioned.jsonl")
    result = cli.invoke(
        app,
        ["identities", "caption", str(tmp_path / "people.jsonl"), "--out", out, "--device", "cpu"],
        env={"COLUMNS": "500"},
    )
    assert result.exit_code == 1, result.output
    assert "ada/02.png is text, not an image" in result.output
    (before,), _ = read_manifest(str(tmp_path / "people.jsonl"))
    (after,), rejected = read_manifest(out)
    assert rejected == []
    assert after.captions == ["mine: a {class_word}", "", *truth["captions"][2:]], (
        "the model reproduces the true captions"
    )
    for name in ("id", "photos", "owner", "class_word", "consent", "priority", "deadline", "overrides"):
        assert getattr(after, name) == getattr(before, name), name


def test_photos_of_a_person_without_consent_are_not_captioned(tmp_path: Path) -> None:
    rows = [{"id": "ada", "photos": [str(EXAMPLES / "ada" / "01.png")], "consent": "no"}, {"id": "bo", "consent": "no"}]
    (tmp_path / "people.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    out = str(tmp_path / "captioned.jsonl")
    result = cli.invoke(app, ["identities", "caption", str(tmp_path / "people.jsonl"), "--out", out, "--device", "cpu"])
    assert result.exit_code == 1, result.output
    assert "ada has not consented" in result.output
    assert [(row.id, row.consent, row.captions) for row in read_manifest(out)[0]] == [
        ("ada", "no", []),
        ("bo", "no", []),
    ]


def test_the_captioned_manifest_can_be_written_to_another_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "in").mkdir()
    (tmp_path / "in" / "people.csv").write_text(
        "id,photos,captions\nada,1.png,at sea\nbo,https://example.org/1.png,x\n"
    )
    monkeypatch.chdir(tmp_path)
    command = ["identities", "caption", "in/people.csv", "--device", "cpu", "--out"]
    assert cli.invoke(app, [*command, "out/captioned.jsonl"]).exit_code == 0
    ada, bo = read_manifest("out/captioned.jsonl")[0]
    assert (os.path.normpath(ada.photos[0]), bo.photos) == ("in/1.png", ["https://example.org/1.png"])
    assert "let its name end with .jsonl" in cli.invoke(app, [*command, "captioned.csv"]).stderr


def test_a_missing_caption_model_is_reported(tmp_path: Path) -> None:
    out = tmp_path / "captioned.jsonl"
    result = cli.invoke(
        app, ["identities", "caption", str(EXAMPLES), "--out", str(out), "--rewards.semantics=models/none"]
    )
    assert result.exit_code == 2
    assert "models/none" in result.stderr
    assert not out.exists()
