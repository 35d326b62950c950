"""Tests that the report shows the run's numbers, escapes user text, is self-contained and names missing parts.

`fill` writes a fake finished run, by default of ada and bruno. Each has `takes` (by default 7) evaluation clips of the
base model, the fine-tuned adapter (SFT) and the preference-trained one (HPO). Only ada has validated checkpoints, of
which step 60 was chosen, and bruno has a warning about low face similarity.

A preference pair's rewards are face similarity, motion and prompt following. Its clips come from the base model (V_s),
the SFT adapter (V_t), a photo, or a repeated first frame (V_still). A photo wins in a P_id pair, and a P_dy pair either
comes from the upper and lower Pareto fronts of the rewards, or compares a clip with its own V_still copy.
"""

from __future__ import annotations

import base64
import dataclasses
import html
import json
import re
import shutil
from pathlib import Path

import numpy as np
import pytest

from magicid import storage
from magicid.clips.mp4 import decode_mp4, encode_mp4
from magicid.evaluation.intervals import Interval
from magicid.evaluation.names import MEASURES
from magicid.evaluation.report import build, build_report, comparison, curves, media, pareto, plane
from magicid.evaluation.report.comparison import REPORTED, Line, shown
from magicid.evaluation.report.scale import Scale
from magicid.method.candidates import not_learnt
from magicid.runs.directory import Run, candidates_uri, identity_uri
from magicid.schema import Candidate, Identity, MetricRow, Pair, Rejected, RewardRow
from tests.accessibility import assert_accessible
from tests.evaluation.report.fake_run import fill
from tests.evaluation.report.fast_mode_rows import evaluate_fast_mode
from tests.serve.browser import launch_browser

HOSTILE = '<script>alert("x")</script><img src=https://evil.example/x onerror=alert(1)>\'"&'


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    return fill(str(tmp_path_factory.mktemp("run")))


@pytest.fixture(scope="module")
def page(run: Run) -> str:
    return build_report(run)


def row_of(page: str, name: str) -> str:
    """Return the markup of a person's row, with their details."""
    return page.split(f'class="who"><b>{name}</b>')[1].split('<div class="row"')[0].split("</section>")[0]


def test_the_numbers_of_the_table_are_in_the_page(run: Run, page: str) -> None:
    rows = run.read_parts("evaluation", MetricRow)
    lines = comparison.lines(rows, comparison.differences(rows))
    names = shown(lines)
    assert [metric for metric in REPORTED if metric in names] == names
    assert {"head_motion", "temporal_flickering", "action"} < set(names)
    assert "clip_t" not in names  # No clip has this metric.
    assert page.count("<th>head motion</th>") == page.count("<th>face similarity</th>") > 0
    assert [(line.identity_id, line.method) for line in lines[2:4]] == [("all together", "hpo"), ("ada", "base")]
    for line in lines:
        for metric, mean in line.means.items():
            digits = MEASURES[metric].digits
            assert f"<b>{mean.mean:.{digits}f}</b>" in page
            assert f"{mean.low:.{digits}f} to {mean.high:.{digits}f}" in page
    assert "N 6, 1 missing" in page  # One base clip has no face.


def test_reasons_and_counts_are_in_the_page(run: Run, page: str) -> None:
    text = html.unescape(page)
    for name in ("rejected.parquet", "pairs/ada.rejected.parquet"):
        for row in run.read(name, Rejected):
            assert row.problem in text
    pairs = sum(len(run.read(f"pairs/{name}.parquet", Pair)) for name in ("ada", "bruno"))
    assert f"<dt>preference pairs</dt><dd>{pairs}</dd>" in page
    assert "photo-5.png was left out" in page


def test_every_pair_and_both_fronts_are_drawn(run: Run, page: str) -> None:
    for name in ("ada", "bruno"):
        section = row_of(page, name)
        pairs = run.read(f"pairs/{name}.parquet", Pair)
        assert {pair.kind for pair in pairs} == {"P_id", "P_dy"}
        for pair in pairs:
            assert f'data-w="{pair.winner_id}" data-l="{pair.loser_id}"' in section
        for clip in run.read(f"rewards/{name}.parquet", RewardRow):
            drawn = re.search(rf'class="dot m-\w+ (\w*)" data-clip-id="{clip.clip_id}"', section)
            if clip.identity is None:
                assert drawn is None
            elif clip.upper_front != clip.lower_front:
                assert drawn is not None
                assert drawn[1] == ("upper" if clip.upper_front else "lower")
        assert section.count("Clips omitted because a reward is missing: 2.") == 1


def _pair(
    winner: str, loser: str, rank: int, loser_kind: str = "V_s", rewards: list[float | None] | None = None
) -> Pair:
    won = [0.5, 2.0, 8.0]
    lost = rewards or [0.1, 1.9, 7.9]
    return Pair(winner + loser, "ada", "P_dy", rank, "p", "", winner, "V_t", "", won, loser, loser_kind, "", lost)


def test_the_pairs_shown_cover_every_kind_and_avoid_repeated_clips() -> None:
    pairs = [
        _pair("a", "x", 0),
        _pair("a", "y", 1),
        _pair("b", "x", 2),
        _pair("c", "z", 3),
        _pair("d", "d0", 4, "V_still"),
    ]
    assert [pair.pair_id for pair in pareto.choose_example_pairs(pairs, 9)] == ["ax", "dd0", "cz", "ay", "bx"]
    assert [pair.pair_id for pair in pareto.choose_example_pairs(pairs, 2)] == ["ax", "dd0"]


def test_a_pair_is_named_after_the_reward_in_which_it_differs_most() -> None:
    rows = [
        RewardRow("c", "V_t", "p", a, b, c, None, None, None, False, False) for a, b, c in ((0.1, 0, 1), (0.5, 2, 8))
    ]
    likeness = _pair("a", "x", 0)
    motion = _pair("a", "still", 1, "V_still", [0.4, 0.0, 7.0])
    photo = _pair("a", "y", 2, "V_s", [0.2, 3.0, None])  # Static photo clips have no R_sem.
    unknown = _pair("a", "old", 3, "V_still", [None, None, None])
    assert pareto.lessons(rows, [likeness, motion, photo, unknown]) == {"ax": 0, "astill": 1, "ay": 0}


def test_arrows_lead_from_sft_to_hpo_of_one_prompt_and_seed() -> None:
    def row(method: str, seed: int, likeness: float | None, motion: float) -> MetricRow:
        return MetricRow("c", "ada", method, "p", seed, likeness, 1.0, motion, 0.5, 8, 13, 48, 48, None)

    rows = [row("sft", 1, 0.2, 4.0), row("sft", 2, 0.4, 6.0), row("sft", 3, 0.3, 1.0)]
    rows += [row("hpo", 1, 0.6, 5.0), row("hpo", 2, 0.5, 2.0), row("hpo", 3, None, 1.0), row("hpo", 4, 0.9, 9.0)]
    drawn = pareto.outcome(rows)
    assert drawn is not None
    assert [(before.seed, after.seed) for _, before, after in drawn.moves] == [(1, 1), (2, 2)]
    assert (drawn.likelier, drawn.livelier) == (2, 1)
    first, last, _ = drawn.mean
    assert first == pytest.approx((drawn.x(0.3), drawn.y(5.0)), abs=0.11)
    assert last == pytest.approx((drawn.x(0.55), drawn.y(3.5)), abs=0.11)
    assert pareto.outcome(rows[:3]) is None


@pytest.mark.slow
@pytest.mark.process_timing
def test_a_browser_plays_the_pairs_and_highlights_the_hovered_pair(page: str, tmp_path: Path) -> None:
    (tmp_path / "report.html").write_text(page)
    with launch_browser() as chromium:
        tab = chromium.new_page(viewport={"width": 390, "height": 800})
        problems: list[str] = []
        tab.on("pageerror", lambda error: problems.append(str(error)))
        tab.on("console", lambda line: problems.append(line.text) if line.type == "error" else None)
        tab.goto((tmp_path / "report.html").as_uri())
        tab.locator(".row summary").first.click()
        assert tab.evaluate("document.documentElement.scrollWidth") == 390
        pairs = tab.locator(".preferences").first
        pairs.evaluate("details => { details.open = true; }")
        pair = pairs.locator("article").nth(1)
        pair.scroll_into_view_if_needed()
        tab.wait_for_function("v => v.currentTime > 0", arg=pair.locator("video").first.element_handle())
        pair.hover()
        assert pairs.locator("path.lit").count() == 1
        assert {dot.get_attribute("data-clip-id") for dot in pairs.locator(".dot.lit").all()} == {
            pair.get_attribute("data-w"),
            pair.get_attribute("data-l"),
        }
        assert problems == []


@pytest.mark.slow
@pytest.mark.process_timing
def test_every_metric_fits_the_screen_and_the_main_table_has_the_prompt_score(tmp_path: Path) -> None:
    run = fill(str(tmp_path), ("ada", "a-very-long-name-" * 3), takes=2, pairs=False)
    evaluate_fast_mode(run)
    row = run.read_parts("evaluation/ada", MetricRow)[0]
    run.append("evaluation/ada", [dataclasses.replace(row, seed=1, **dict.fromkeys(REPORTED, 0.5))], MetricRow)
    with launch_browser() as chromium:
        tab = chromium.new_page(reduced_motion="reduce")
        tab.set_content(build_report(run))
        assert "prompt score" in tab.locator(".estimates thead").first.inner_text()
        tab.get_by_text("Further metrics").click()
        assert tab.locator(".estimates thead th:nth-child(n + 4):visible").count() == len(REPORTED)
        tab.get_by_text("Results by identity").click()
        overflowing = """cells => cells.filter(cell =>
            cell.scrollWidth > cell.clientWidth || cell.getBoundingClientRect().right > innerWidth
        ).map(cell => cell.innerText)"""
        for width in (1280, 930, 390):
            tab.set_viewport_size({"width": width, "height": 800})
            assert tab.locator(".estimates :is(th, td)").evaluate_all(overflowing) == [], width


@pytest.mark.slow
@pytest.mark.process_timing
def test_the_report_is_accessible_with_every_section_open(page: str) -> None:
    with launch_browser() as chromium:
        tab = chromium.new_page(reduced_motion="reduce")
        tab.set_content(page)
        tab.get_by_text("Clips and training of ada").click()
        tab.locator("#person-0").wait_for()
        tab.evaluate("document.querySelectorAll('details:not(.row > *)').forEach(details => { details.open = true; })")
        tab.locator(".slow:visible").first.click()
        assert_accessible(tab)


def test_the_curve_names_the_chosen_adapter(page: str) -> None:
    ada = row_of(page, "ada")
    bruno = row_of(page, "bruno")
    assert ada.count(">chosen</text>") == 2  # likeness and motion
    assert "step 60 <b>0.55</b>" in ada
    assert "chosen</text>" not in bruno, "older runs have no candidates to plot"
    assert not_learnt(Candidate(120, 0.21, 2.0), 0.3).problem in html.unescape(bruno)


def test_further_rounds_get_a_table(run: Run, page: str, tmp_path: Path) -> None:
    assert "HPO rounds" not in page
    copy = Run(str(shutil.copytree(run.location, tmp_path / "run")))
    copy.write(candidates_uri("ada", 2), [Candidate(0, 0.41, 2.0), Candidate(30, 0.57, 1.9, chosen=True)], Candidate)
    assert '<td>2</td><td class="num">30</td><td class="num">0.41 → 0.57</td>' in build_report(copy)


def test_nothing_outside_the_file_is_referenced(page: str) -> None:
    markup = re.sub(r"data:[a-z/0-9]+;base64,[A-Za-z0-9+/=]*", "data:", page)
    assert re.findall(r"https?:|//[a-z]+\.", markup) == []
    assert set(re.findall(r'\b(?:src|poster|href)="([^"]*)"', markup)) <= {"data:", "data:,"}
    assert "@import" not in markup
    assert "url(" not in re.sub(r"\burl\((?:key|video\.dataset\.clip)\)", "", markup)


def test_the_clips_in_the_page_are_the_runs(run: Run, page: str) -> None:
    clips = json.loads(page.split('id="clips">')[1].split("</script>")[0])
    # There are 6 shared base clips, 6 SFT and 6 HPO clips per person, and validation clips: 3 of ada and 2 of bruno.
    compared = {
        clip_id
        for name in ("ada", "bruno")
        for pair in pareto.choose_example_pairs(run.read(f"pairs/{name}.parquet", Pair), 6)
        for clip_id, kind in ((pair.winner_id, pair.winner_kind), (pair.loser_id, pair.loser_kind))
        if kind in ("V_s", "V_t")  # Static clips are embedded as images.
    }
    assert len(clips) == 6 + 2 * 12 + 3 + 2 + len(compared)
    used = set(re.findall(r'data-clip="(\w+)"', page))
    assert used == set(clips)
    frames, fps = decode_mp4(base64.b64decode(clips["c0"].split(",")[1]))
    assert (frames.shape, fps) == ((13, 48, 48, 3), 8)


def test_text_of_users_is_escaped(tmp_path: Path) -> None:
    run = fill(str(tmp_path), ("ada",), takes=1)
    person = run.identity("ada")
    changed = Identity(
        **{**vars(person), "owner": HOSTILE, "warnings": [HOSTILE], "consent": HOSTILE, "class_word": HOSTILE}
    )
    run.write(identity_uri("ada"), [changed], Identity)
    row = run.read_parts("evaluation", MetricRow)[0]
    run.append("evaluation/ada", [MetricRow(**{**vars(row), "prompt": HOSTILE, "method": "sft", "seed": 1})], MetricRow)
    run.write("rejected.parquet", [Rejected("identity", HOSTILE, HOSTILE, HOSTILE)], Rejected)
    pairs = run.read("pairs/ada.parquet", Pair)
    run.write("pairs/ada.parquet", [Pair(**{**vars(pair), "prompt": HOSTILE}) for pair in pairs], Pair)
    page = build_report(run)
    assert "<script>alert" not in page
    assert "<img src=https" not in page
    assert page.count(str(html.escape("<script>alert("))) >= 6 + len(pairs)


def test_an_identity_id_is_escaped_everywhere(tmp_path: Path) -> None:
    name = "<img onerror=alert(1)>'\"&"
    run = Run(str(tmp_path))
    run.write(identity_uri(name), [Identity(name, "o", ["identities/x/photo-1.png"])], Identity)
    row = MetricRow("c", name, "hpo", "p", 1, 0.5, 1.0, 2.0, None, 8, 13, 48, 48, None, "gave up")
    run.append(f"evaluation/{name}", [row], MetricRow)
    page = build_report(run)
    assert "<img onerror" not in page
    assert "&lt;img onerror=alert(1)&gt;&#39;&#34;&amp;" in page
    assert "gave up" in page


def test_an_empty_run_says_what_is_missing(tmp_path: Path) -> None:
    page = build_report(Run(str(tmp_path)))
    assert "This run has no evaluation results" in page
    assert "This run has no usable identity" in page
    assert "Nothing was skipped" in page


def test_missing_parts_are_named(tmp_path: Path) -> None:
    run = fill(str(tmp_path), takes=2, pairs=False)
    for name in ("evaluation", "training", "adapters/ada", "scored"):
        storage.remove(run.path(name))
    failed = Rejected("identity", "bruno", "hpo failed: the loss is not finite", "run again")
    run.write("rejected.parquet", [failed], Rejected)
    page = html.unescape(build_report(run))
    for sentence in (
        "No evaluation clips were measured",
        "No evaluation clips were generated for this identity",
        "Pairs were not selected",
        "There is no SFT log",
        "There is no HPO log",
        "No adapter was published",
        "hpo failed: the loss is not finite",
    ):
        assert sentence in page


def test_unreadable_files_are_named_and_the_rest_is_shown(tmp_path: Path) -> None:
    run = fill(str(tmp_path), ("ada",), takes=1)
    storage.write_bytes(run.path("pairs/ada.parquet"), b"PAR1 broken")
    row = next(row for row in run.read_parts("evaluation", MetricRow) if row.method == "sft")
    storage.write_bytes(run.path(row.video_uri or ""), b"not a video")
    page = build_report(run)
    assert "pairs/ada.parquet" in page.split("<h2>Unreadable files</h2>")[1].split("</section>")[0]
    assert "cannot decode the clip" in page
    assert "SFT loss" in page


def test_a_repeated_evaluation_row_counts_once(tmp_path: Path) -> None:
    run = fill(str(tmp_path), ("ada",), takes=3)
    before = build_report(run)
    run.append("evaluation/ada", run.read_parts("evaluation", MetricRow), MetricRow)
    assert re.findall("<b>[0-9.]+</b>", build_report(run)) == re.findall("<b>[0-9.]+</b>", before)


def test_large_clips_are_downscaled_and_the_size_budget_is_enforced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = np.random.default_rng(0)
    data = encode_mp4(rng.integers(0, 256, (5, 360, 640, 3), dtype=np.uint8), 24)
    for number in range(3):
        storage.write_bytes(f"{tmp_path}/{number}.mp4", data + bytes(number))
    collected = media.Media(Run(str(tmp_path)))
    first = collected.video("0.mp4")
    assert isinstance(first, media.Video)
    assert (first.frames, first.fps, first.width, first.height) == (5, 24, 640, 360)
    small, fps = decode_mp4(base64.b64decode(collected.clips[first.key].split(",")[1]))
    assert (small.shape, fps) == ((5, 180, 320, 3), 24)
    assert collected.video("0.mp4") is collected.thumbnail("0.mp4") is first
    thumbnail = collected.clips[collected.thumbnail("1.mp4").key]
    assert decode_mp4(base64.b64decode(thumbnail.split(",")[1]))[0].shape == (5, 72, 128, 3)
    monkeypatch.setattr(media, "BUDGET", 3 * collected.spent)
    collected.share(3)  # Each of three people gets two thirds of a clip's size.
    assert "omitted to keep the report small" in str(collected.video("1.mp4"))
    assert collected.left_out == 1
    collected.share(2)
    assert isinstance(collected.video("2.mp4"), media.Video)


def test_unknown_log_columns_get_a_chart(page: str) -> None:
    titles = re.findall("<h4>([^<]+)</h4>", page.split("<summary>Training</summary>")[1])
    assert titles[:7] == [
        "SFT loss",
        "Preference loss",
        "Preference margin (inside)",
        "Accuracy and gradient factor",
        "Velocity errors",
        "SFT gradient norm",
        "HPO gradient norm",
    ]
    assert "2.5 steps per second" in page


def test_the_results_lead_with_the_headline_and_no_column_names(page: str) -> None:
    (lead,) = re.findall('<p class="lead">(.*)</p>', page)
    assert re.match(
        r"From SFT to HPO across all identities, face similarity .*0\.\d\d to 0\.\d\d.*; motion rose by \d+%", lead
    )
    assert "_" not in lead


def test_smoothing_has_no_initial_bias_and_skips_nan() -> None:
    assert curves.smooth([2.0] * 40) == pytest.approx([2.0] * 40)
    assert curves.smooth([1.0, float("nan"), 1.0]) == pytest.approx([1.0, 1.0, 1.0])


def test_ticks_are_round_and_inside() -> None:
    assert Scale(0.0, 1.03, 0, 103).ticks() == [(0, "0"), (25, "0.25"), (50, "0.5"), (75, "0.75"), (100, "1")]
    assert [label for _, label in Scale(-0.3, 0.9, 0, 1).ticks()] == ["−0.25", "0", "0.25", "0.5", "0.75"]
    assert [label for _, label in Scale.over([3.0], 0, 1).ticks()] == ["2.8", "3", "3.2"]


def test_validation_samples_are_not_compared_with_held_out_clips(tmp_path: Path) -> None:
    run = fill(str(tmp_path), ("ada",), takes=2)
    before = build_report(run)
    row = MetricRow("c", "ada", "validation", "a person nods", 60, 0.123, 1.0, 4.56, 0.789, 8, 13, 48, 48, None)
    run.append("evaluation/ada", [row], MetricRow)
    assert build_report(run) == before


def test_the_summary_chart_plots_each_method_at_its_means() -> None:
    def line(method: str, likeness: float, motion: float) -> Line:
        face = Interval(likeness, likeness - 0.1, likeness + 0.1, 9, 1, 1)
        return Line(
            "ada", method, 9, {"face_sim": face, "dynamic_magnitude": Interval(motion, None, None, 9, 1, 1)}, {}
        )

    lines = [line("base", 0.0, 10.0), line("sft", 0.2, 5.0), line("hpo", 0.2, 7.5)]
    (drawn,) = plane.planes(lines)  # Head motion was not measured.
    drawing = build.TEMPLATES.get_template("charts.jinja").module.plane(drawn)
    places = [(float(x), float(y)) for x, y in re.findall(r'<circle cx="([\d.]+)" cy="([\d.]+)"', drawing)]
    (base_x, base_y), (sft_x, sft_y), (hpo_x, hpo_y) = places
    assert base_x < sft_x == hpo_x
    assert hpo_y - base_y == pytest.approx(sft_y - hpo_y, abs=0.11), "7.5 is half way between 10 and 5, higher is more"
    assert "HPO: face similarity 0.200, motion 7.50, 9 clips" in drawing
    assert drawing.count('class="reach"') == 3, "bars are drawn only for existing intervals"
    assert plane.planes(lines[:1]) == []


def test_a_person_in_details_gets_all_clips_whatever_the_budget(tmp_path, monkeypatch):
    run = fill(str(tmp_path / "run"), takes=7, pairs=False)
    monkeypatch.setattr(media, "BUDGET", 0)
    sections = build_report(run, details=["ada"]).split('<section class="person"')[1:]
    (ada,) = [section for section in sections if "These are all 7 held-out prompts" in section]
    (bruno,) = [section for section in sections if "the first 6 of 7 held-out prompts" in section]
    rows = run.read_parts("evaluation", MetricRow)
    omitted = {f"omitted to keep the report small; see {row.video_uri}" for row in rows if row.method == "hpo"}
    assert [sum(text in section for text in omitted) for section in (ada, bruno)] == [0, 6]
