"""Tests for building, answering and scoring a blinded study, including the page in a browser.

A set shows one person's clips of one prompt, with one clip per method, and participants answer four questions about it.
Only the private key.json says which method made a clip. `fill` writes a fake run with clips of ada and bruno.
"""

from __future__ import annotations

import functools
import http.server
import io
import json
import os
import re
import threading
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from playwright.sync_api import Browser, Page, expect
from typer.testing import CliRunner

from magicid import storage
from magicid.cli import app
from magicid.errors import StorageError
from magicid.evaluation.user_study import build as study
from magicid.evaluation.user_study import score as scoring
from magicid.evaluation.user_study.score import Answer, bradley_terry
from magicid.runs.directory import Run
from tests.accessibility import assert_accessible
from tests.evaluation.report.fake_run import fill
from tests.serve.browser import BLOCK_AUTOPLAY, browser, open_page

__all__ = ["browser"]

METHODS = ["base", "sft", "hpo"]


@pytest.fixture(scope="module")
def run(tmp_path_factory) -> Run:
    return fill(str(tmp_path_factory.mktemp("run")))


@pytest.fixture(scope="module")
def study_dir(run: Run, tmp_path_factory) -> Path:
    """Build a study with three sets through the CLI."""
    out = tmp_path_factory.mktemp("study") / "study"
    result = CliRunner().invoke(app, ["study", "build", run.location, "--out", str(out), "--sets", "3"])
    assert result.exit_code == 0, result.output
    assert "3 sets of 3 clips" in result.output
    return out


def page_data(folder: Path) -> dict:
    return json.loads((folder / "page" / "data.js").read_text().removeprefix("const STUDY = ").rstrip().rstrip(";"))


# ---- building -------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_only_the_key_reveals_the_methods(run: Run, study_dir: Path) -> None:
    key = storage.read_json(str(study_dir / "key.json"))
    data = page_data(study_dir)
    clips = [clip for page_set in data["sets"] for clip in page_set["clips"]]
    assert len(clips) == len(set(clips)) == 9
    assert sorted(key["clips"]) == sorted(clips)
    assert all(sorted(key["clips"][clip] for clip in page_set["clips"]) == sorted(METHODS) for page_set in data["sets"])
    shown = {page_set["set"]: page_set for page_set in data["sets"]}
    by_prompt = {(c.identity_id, c.prompt): c for c in study.comparisons(run.location, METHODS)}
    for name, entry in key["sets"].items():
        files = {key["clips"][clip]: (study_dir / "page" / clip).read_bytes() for clip in shown[name]["clips"]}
        expected = by_prompt[entry["identity"], entry["prompt"]].clips
        assert files == {method: storage.read_bytes(location) for method, location in expected.items()}
    page = "".join(file.read_text() for file in (study_dir / "page").iterdir() if file.is_file())
    for word in ("sft", "hpo", '"base"', *{f'"{entry["identity"]}"' for entry in key["sets"].values()}):
        assert word not in page
    photo = study_dir / "page" / data["sets"][0]["photos"][0]
    with Image.open(io.BytesIO(photo.read_bytes())) as image:
        assert max(image.size) <= 320
        assert not image.getexif()


def test_sets_are_balanced_across_people_and_seeded(run: Run) -> None:
    available = study.comparisons(run.location, METHODS)
    chosen = study.choose(available, 4, 0)
    assert sorted(c.identity_id for c in chosen) == ["ada", "ada", "bruno", "bruno"]
    assert study.choose(available, 4, 0) == chosen
    assert study.choose(available, 4, 1) != chosen
    assert len(study.choose(available, 1000, 0)) == len(available)


def test_invalid_study_requests_are_rejected(run: Run, study_dir: Path, tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="at least two methods"):
        study.build(run.location, ["hpo"], str(tmp_path))
    with pytest.raises(StorageError, match="already contains a study"):
        study.build(run.location, METHODS, str(study_dir))
    with pytest.raises(StorageError, match="has a clip from every method: base, ConsisID"):
        study.build(run.location, ["base", "ConsisID"], str(tmp_path))


# ---- scoring --------------------------------------------------------------------------------------------------------


def test_bradley_terry_finds_the_strengths() -> None:
    strength = np.array([0.6, 0.3, 0.1])
    wins = 10_000 * strength[:, None] / (strength[:, None] + strength[None, :])
    np.fill_diagonal(wins, 0)
    assert bradley_terry(wins) == pytest.approx(strength, abs=1e-3)
    assert bradley_terry(np.zeros((2, 2))) == pytest.approx([0.5, 0.5])
    assert bradley_terry(np.array([[0, 9], [0, 0]])) == pytest.approx([9.5 / 10, 0.5 / 10])  # half a win on each side


@pytest.mark.slow
def test_rates_and_intervals_match_known_values() -> None:
    shown = ("a", "b")
    answers = [Answer(f"p{i}", "overall", "a" if i < 6 else "b", shown) for i in range(8)]
    first, second = scoring.score(answers, resamples=200)
    assert (first.method, first.rate, first.answers, first.people) == ("a", 0.75, 8, 8)
    assert first.strength == pytest.approx(6.5 / 9)
    assert first.rate_interval[0] <= 0.5 < 0.75 < first.rate_interval[1]  # Eight participants give a wide interval.
    assert second.rate == 0.25
    single_participant = [Answer("p", "overall", "a" if i < 6 else "b", shown) for i in range(8)]
    many = [Answer(f"p{i}", "overall", "a" if i % 4 else "b", shown) for i in range(100)]
    assert scoring.score(single_participant, resamples=1)[0].people == 1
    low, high = scoring.score(many)[0].rate_interval
    assert (low, high) == (pytest.approx(0.75 - 0.085, abs=0.02), pytest.approx(0.75 + 0.085, abs=0.02))


def answers_file(study_dir: Path, name: str, prefer: str, **changes) -> Path:
    key = storage.read_json(str(study_dir / "key.json"))
    data = page_data(study_dir)
    rows = []
    for page_set in data["sets"]:
        choice = next(clip for clip in page_set["clips"] if key["clips"][clip] == prefer)
        rows += [
            {"set": page_set["set"], "question": q, "choice": choice, "shown": page_set["clips"]}
            for q in data["questions"]
        ]
    file = study_dir.parent / f"{name}.json"
    file.write_text(json.dumps({"study": data["study"], "participant": name, "answers": rows, **changes}))
    return file


def test_the_score_command_reads_answer_files(study_dir: Path, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(scoring, "score", functools.partial(scoring.score, resamples=20))
    files = [
        answers_file(study_dir, "p1", "hpo"),
        answers_file(study_dir, "p2", "hpo"),
        answers_file(study_dir, "p3", "base"),
    ]
    arguments = [*map(str, files), "--key", str(study_dir / "key.json"), "--out", str(tmp_path / "scores.json")]
    result = CliRunner().invoke(app, ["study", "score", *arguments])
    assert result.exit_code == 0, result.output
    scores = {(row["question"], row["method"]): row for row in json.loads((tmp_path / "scores.json").read_text())}
    assert len(scores) == 12
    assert scores["identity", "hpo"]["rate"] == pytest.approx(2 / 3)
    assert scores["identity", "sft"]["rate"] == 0
    assert scores["overall", "hpo"]["strength"] > scores["overall", "base"]["strength"]
    assert "| overall | hpo | 0.67 [" in result.output


def test_malformed_answers_and_answers_to_another_study_are_rejected(study_dir: Path) -> None:
    key = str(study_dir / "key.json")
    with pytest.raises(StorageError, match="belongs to another study"):
        scoring.read(key, [str(answers_file(study_dir, "q1", "hpo", study="other"))])
    broken = study_dir.parent / "q2.json"
    broken.write_text("[]")
    with pytest.raises(StorageError, match="is not a valid answers file"):
        scoring.read(key, [str(broken)])
    repeated = [str(answers_file(study_dir, "q3", "hpo")), str(answers_file(study_dir, "q3", "base"))]
    assert {answer.chosen for answer in scoring.read(key, repeated)} == {"base"}  # A participant's last file wins.


# ---- the page in a browser ------------------------------------------------------------------------------------------


class Quiet(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *arguments) -> None:
        pass


@pytest.fixture
def address(study_dir: Path) -> Iterator[str]:
    """Serve the study page with the standard library's HTTP server and yield its URL."""
    handler = functools.partial(Quiet, directory=str(study_dir / "page"))
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


@pytest.fixture
def page(browser: Browser, address: str) -> Iterator[Page]:
    with open_page(browser, address) as opened:
        yield opened


def choose(page: Page, letter: str) -> None:
    for box in page.get_by_role("radio", name=re.compile(f"Clip {letter}$")).all():
        box.check()


@pytest.mark.slow
@pytest.mark.process_timing
def test_a_participant_answers_and_the_saved_file_can_be_scored(study_dir: Path, page: Page, tmp_path: Path) -> None:
    page.get_by_role("button", name="Start").click()
    expect(page.locator("#where")).to_have_text("Set 1 of 3")
    expect(page.locator("video")).to_have_count(3)
    page.wait_for_function("[...document.querySelectorAll('#photos img')].every(i => i.complete && i.naturalWidth > 0)")
    folder = os.environ.get("PAGE_PICTURES")
    if folder:
        page.wait_for_timeout(1500)
        page.screenshot(path=f"{folder}/study.png", full_page=True)
    page.get_by_role("button", name="Next").click()
    expect(page.locator("#problem")).to_have_text("Please answer all four questions.")
    assert page.locator(".question.missing").count() == 4
    assert_accessible(page)
    choose(page, "B")
    page.get_by_role("button", name="Next").click()
    expect(page.locator("#where")).to_have_text("Set 2 of 3")
    page.get_by_role("button", name="Back").click()
    assert page.get_by_role("radio", name=re.compile("Clip B$")).first.is_checked()
    page.reload()  # The answers survive a reload.
    expect(page.locator("#where")).to_have_text("Set 1 of 3")
    assert page.get_by_role("radio", name=re.compile("Clip B$")).first.is_checked()
    page.get_by_role("button", name="Next").click()
    choose(page, "A")
    page.get_by_role("button", name="Next").click()
    choose(page, "C")
    with page.expect_download() as saved:
        page.get_by_role("button", name="Finish").click()
    file = tmp_path / saved.value.suggested_filename
    saved.value.save_as(file)
    expect(page.locator("#end")).to_contain_text(file.name)
    answers = scoring.read(str(study_dir / "key.json"), [str(file)])
    assert len(answers) == 12
    assert all(sorted(answer.shown) == sorted(METHODS) for answer in answers)
    content = json.loads(file.read_text())
    assert [row["choice"] == row["shown"][1] for row in content["answers"][:4]] == [True] * 4
    assert sum(row.rate for row in scoring.score(answers, resamples=1)) == pytest.approx(4)


@pytest.mark.slow
@pytest.mark.process_timing
def test_each_participant_gets_a_different_order(page: Page) -> None:
    def new_participants_order() -> str:
        page.evaluate("localStorage.clear()")
        page.reload()
        return page.evaluate("JSON.stringify([state.order, state.clips])")

    first = new_participants_order()
    assert any(new_participants_order() != first for _ in range(5))


@pytest.mark.slow
@pytest.mark.process_timing
def test_a_participant_learns_that_autoplay_is_blocked(page: Page) -> None:
    page.get_by_role("button", name="Start").click()
    expect(page.locator("#blocked")).to_be_hidden()
    page.add_init_script(BLOCK_AUTOPLAY)
    page.reload()
    expect(page.locator("#blocked")).to_be_visible()
    page.get_by_role("button", name="Play again").click()
    expect(page.locator("#blocked")).to_be_hidden()
