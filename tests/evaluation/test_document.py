"""Tests the tables and figures in which `magicid results` compares training methods with each other and the paper.

The methods are the base model, fine-tuning on photos ("sft", or self-reconstruction), preference training ("hpo"), its
ablation with only the pairs that a photo wins ("p_id"), and ground-truth cartoon clips ("renderer"). `row` builds one
clip's metrics from its number, person, method and face similarity. The paper's numbers come from `paper.TABLES`.
"""

from __future__ import annotations

import dataclasses
import json
import re
import xml.etree.ElementTree as ElementTree
from pathlib import Path

import numpy as np
import pytest

from magicid.evaluation import document, figures, paper, results
from magicid.schema import MetricRow
from tests.evaluation.metric_rows import row

STEPS = (0, 100, 200)


def curve_rows() -> list[MetricRow]:
    """Return rows in which self-reconstruction loses motion as it gains face similarity, while HPO keeps its motion."""
    rng = np.random.default_rng(0)
    rows = []
    for method, motion in (("base", (10,)), ("sft", (8, 4)), ("hpo", (9, 9))):
        for step, flow in zip(STEPS if method == "base" else STEPS[1:], motion):
            for person in ("ann", "bob", "cem"):
                for clip in range(4):
                    face = 0.1 + 0.002 * step + rng.normal(0, 0.02)
                    rows.append(
                        row(
                            f"{clip}",
                            person,
                            method,
                            face,
                            dynamic_magnitude=flow + rng.normal(0, 0.3),
                            step=step,
                            head_motion=flow / 5,
                            video_features=[face, flow],
                            train_seed=0,
                        )
                    )
    return [dataclasses.replace(r, clip_id=f"{r.clip_id}-{r.step}") for r in rows]


def test_curves_begin_at_the_base_and_hold_the_means_of_their_steps() -> None:
    rows = curve_rows()
    points = figures.curve(rows, "sft", "dynamic_magnitude")
    assert [step for step, _, _ in points] == [0, 100, 200]
    assert [x.mean for _, x, _ in points] == pytest.approx([0.1, 0.3, 0.5], abs=0.03)
    assert [y.mean for _, _, y in points] == pytest.approx([10, 8, 4], abs=0.4)
    assert all(y.low < y.mean < y.high for _, _, y in points)
    assert [step for step, _, _ in figures.curve(rows, "hpo", "dynamic_magnitude")] == [100, 200], "HPO has no step 0"
    truth = [dataclasses.replace(r, method="renderer", face_sim=0.9) for r in rows if r.method == "base"]
    ((step, x, _),) = figures.curve([*rows, *truth], "renderer", "dynamic_magnitude")
    assert (step, x.mean) == (0, pytest.approx(0.9))


def test_untrained_methods_are_not_plotted_against_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    plotted: list[tuple[str, list[float]]] = []
    monkeypatch.setattr(figures, "_plot_with_error_bars", lambda axes, x, y, name, colour: plotted.append((name, x)))
    rows = curve_rows()
    truth = [dataclasses.replace(r, method="renderer") for r in rows if r.method == "base"]
    figures.motion_by_step([*rows, *truth])
    assert plotted == [("SFT only", [0, 100, 200]), ("HPO", [100, 200])] * 2


def test_every_method_has_a_paired_difference_from_hpo() -> None:
    rows = [dataclasses.replace(r, seed=int(r.clip_id.split("-")[2])) for r in curve_rows()]
    text = document.to_markdown(rows)
    lines = text[text.index("## Paired differences") : text.index("## Comparison with the paper")].splitlines()
    assert lines[2] == "| method | steps | N | face similarity | motion | head motion | prompt score |"
    sft = next(line for line in lines if line.startswith("| SFT only")).split(" | ")
    assert sft[1:3] == ["200", "12"]
    assert float(sft[4].split()[0]) == pytest.approx(4 - 9, abs=0.3)
    assert sft[5].startswith("-1.00 [-1.00, -1.00]")
    assert not any(line.startswith("| HPO") for line in lines)
    second_seed = [dataclasses.replace(r, train_seed=1) for r in rows if r.method != "base"]
    two_seeds = document.to_markdown([*rows, *second_seed])
    base = next(
        line
        for line in two_seeds[two_seeds.index("## Paired differences") :].splitlines()
        if line.startswith("| base model")
    )
    assert base.split(" | ")[2] == "24", "the base model is paired with every HPO training run"
    assert float(base.split(" | ")[4].split()[0]) == pytest.approx(10 - 9, abs=0.3)
    assert "Paired differences from HPO" not in document.to_markdown([r for r in rows if r.method != "hpo"])


def test_ablation_tables_show_each_row_minus_the_previous_row() -> None:
    rows = [dataclasses.replace(r, seed=int(r.clip_id.split("-")[2])) for r in curve_rows()]
    p_id_rows = [dataclasses.replace(r, method="p_id", dynamic_magnitude=2.0) for r in rows if r.method == "hpo"]
    text = document.to_markdown([*rows, *p_id_rows])
    start = text.index("| paper: Table 2")
    lines = text[start : text.index("| paper: Table 3")].splitlines()
    steps = [line.split(" | ") for line in lines if " minus " in line]
    assert [(cells[0], cells[1]) for cells in steps] == [
        ("| SFT + P_id minus SFT only", "12"),
        ("| HPO minus SFT + P_id", "12"),
    ]
    assert [float(cells[3].split()[0]) for cells in steps] == pytest.approx([2 - 4, 9 - 2], abs=0.3)
    assert " minus " not in text[text.index("| paper: Table 3") :], "only one of its rows was measured"
    assert "## Comparison with the paper" not in document.to_markdown(
        [dataclasses.replace(r, setting="one") for r in rows]
    )


@pytest.fixture(scope="module")
def written(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, list[str]]:
    """Write the document of `curve_rows`, and return its folder and the names of its files."""
    folder = tmp_path_factory.mktemp("document")
    rows = curve_rows()
    return folder, document.write(rows, str(folder), [r for r in rows if r.method == "base"])


@pytest.mark.slow
def test_only_figures_with_data_are_drawn(written) -> None:
    folder, _ = written
    plotted = figures.draw_all(curve_rows())
    assert set(plotted) == {
        "identity_against_motion_dynamic_magnitude",
        "identity_against_motion_head_motion",
        "motion_by_step",
    }
    picture = plotted["identity_against_motion_head_motion"]
    assert ElementTree.fromstring(picture["svg"]).tag.endswith("svg")
    assert picture["png"].startswith(b"\x89PNG")
    for name, pictures in plotted.items():  # The output is deterministic.
        assert {kind: (folder / f"{name}.{kind}").read_bytes() for kind in pictures} == pictures
    assert figures.draw_all([r for r in curve_rows() if r.step == 0]) == {}


def test_clip_length_and_setting_sweeps_get_their_own_figures() -> None:
    rows = [row(str(c), p, "hpo", 0.5, frames=f, step=10) for c in (1, 2) for p in "ab" for f in (9, 13)]
    rows = [dataclasses.replace(r, clip_id=f"{r.clip_id}-{r.frames}") for r in rows]
    assert set(figures.draw_all(rows)) == {"face_sim_by_frames"}
    one_length = [dataclasses.replace(r, method="p_id") for r in rows if r.frames == 13]
    svg = figures.draw_all([*rows, *one_length])["face_sim_by_frames"]["svg"]
    assert (b"HPO" in svg, b"SFT + P_id" in svg) == (True, False)
    unread = dataclasses.replace(one_length[0], frames=0, face_sim=None, error="no video")
    assert figures.draw_all([*one_length, unread]) == {}
    tuned = [
        dataclasses.replace(r, setting=f"hpo.beta={b}", head_motion=1.0, action=1.0) for r in rows for b in (50, 500)
    ]
    assert set(figures.draw_all(tuned)) == {"settings_hpo_beta"}
    assert figures.draw_all([r for r in tuned if r.setting == "hpo.beta=50"]) == {}, "one value makes no line"
    assert figures.setting_value("hpo.beta=50, sft.steps=3", "hpo.beta") == 50
    assert figures.setting_value("rewards=id", "hpo.beta") is None
    assert figures.setting_value("hpo.beta=all", "hpo.beta") is None


def test_a_line_joins_rows_that_differ_in_only_one_setting() -> None:
    settings = ("hpo.beta=500, frozen", "hpo.beta=50, frozen", "hpo.beta=50", "hpo.beta=70, others")
    rows = [dataclasses.replace(row("1", "ann", "hpo", 0.5), setting=setting) for setting in settings]
    (line,) = figures.setting_lines(rows, "hpo.beta").items()
    assert line == (("hpo", ("frozen",)), [(50.0, [rows[1]]), (500.0, [rows[0]])])


def test_the_table_holds_the_last_step_of_each_method(written) -> None:
    rows = curve_rows()
    folder, files = written
    assert {"results.md", "results.json", "motion_by_step.svg", "motion_by_step.png"} <= set(files)
    text = (folder / "results.md").read_text()
    lines = [line for line in text.splitlines() if line.startswith("| ")]
    assert [line.split("|")[1].strip() for line in lines[:5]] == ["method", "---", "base model", "SFT only", "HPO"]
    cells = [cell.strip() for cell in lines[3].split("|")]
    assert cells[2:4] == ["200", "12"]
    head = [cell.strip() for cell in lines[0].split("|")]
    motion_cell = cells[head.index("motion")]
    assert re.fullmatch(r"[34]\.\d\d \[\d\.\d\d, \d\.\d\d\]", motion_cell)
    assert "CLIP-T" not in head  # No clip has this metric.
    assert float(lines[2].split("|")[-2]) == pytest.approx(0)  # The base model is the FVD reference.
    assert "People: 3. Prompts: 4. Training seeds: 1. Clip size: 13 frames of 48x48 at 8 fps." in text
    assert "Clips with a failed measurement: 0." in text
    assert "![Motion against training steps](motion_by_step.svg)" in text
    line = next(line for line in text.splitlines() if line.startswith("| MagicID | HPO, 200 steps | 0.6 | "))
    face = results.estimate([r for r in results.last_steps(rows) if r.method == "hpo"], "face_sim")
    assert f"| 0.6 | {face.mean:.3f} [{face.low:.3f}, {face.high:.3f}] | 14.42 | " in line
    assert " | 0.9933 | 26.28 | 1.00 [1.00, 1.00] | 78.83 | 1228.33 | " in line, "the prompt score stands for CLIP-T"
    assert "| DreamBooth-LoRA | – | 0.276 | – | 5.69 | – |" in text, "this method was not measured"
    content = json.loads((folder / "results.json").read_text())
    by_key = {(m["method"], m["step"]): m for m in content["methods"]}
    expected = results.estimate([r for r in rows if (r.method, r.step) == ("hpo", 100)], "face_sim")
    assert by_key["hpo", 100]["measures"]["face_sim"]["mean"] == expected.mean
    assert by_key["hpo", 100]["measures"]["clip_t"] is None


def test_every_paper_row_has_a_value_for_every_column() -> None:
    for table in paper.TABLES:
        assert all(len(row.values) == len(table.columns) for row in table.rows)


def test_measured_values_appear_beside_the_papers() -> None:
    names = {"sft": "SFT only, 170 steps", "p_id": "P_id here", "hpo": "HPO", "no_copies": "without copies"}
    text = paper.markdown(paper.PAIRS, names, ["face_sim", "clip_t"], lambda method, measure: f"{method}'s")
    assert text.splitlines() == [
        "| paper: Table 2, pairs | measured method | face sim (paper) | face similarity (measured) "
        "| dynamic degree (paper) | CLIP-T (paper) | CLIP-T (measured) |",
        "| --- | --- | ---: | ---: | ---: | ---: | ---: |",
        "| none | SFT only, 170 steps | 0.276 | sft's | 5.69 | 25.83 | sft's |",
        "| P_id | P_id here | 0.605 | p_id's | 7.382 | 25.94 | p_id's |",
        "| P_id and P_dy | without copies | 0.6 | no_copies's | 14.42 | 26.28 | no_copies's |",
    ]
