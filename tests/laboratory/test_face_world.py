"""Tests the comparison of generated and rendered clips: its prompts, its quality targets and one small run."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from PIL import Image

from magicid import recipe
from magicid.laboratory.face_world import (
    SOURCES,
    Line,
    action_lines,
    between_clips,
    build_prompts,
    clip_lines,
    faces,
    main,
    markdown,
    within_clips,
)
from magicid.world import language


def test_prompts_cover_every_action_and_place_with_balanced_actions() -> None:
    asked = build_prompts(200)
    assert set(zip(asked.actions.tolist(), asked.places.tolist())) == {(a, p) for a in range(8) for p in range(8)}
    assert np.bincount(asked.actions).tolist() == [25] * 8
    parsed = [language.parse(prompt) for prompt in asked.prompts]
    assert parsed == list(zip(asked.actions.tolist(), asked.places.tolist()))
    assert len(set(asked.prompts)) > 150


def rows(recognised: float, value: float) -> list[dict]:
    names = ("temporal_consistency", "temporal_flickering", "change", "second", "warp_error", "dynamic_magnitude")
    row = {**dict.fromkeys((*names, "head_motion"), value), "place": 1.0, "face_detect_rate": 1.0}
    return [{**row, "action": 1.0 if i % 8 else recognised} for i in range(16)]


def test_a_goal_is_judged_against_the_renderer() -> None:
    face_vectors = np.random.default_rng(0).normal(size=(8, 4))
    people = {source: [np.stack([row, row]) for row in face_vectors] for source in SOURCES}
    similar_faces = [np.stack([row, row]) + 1 for row in face_vectors]
    good = {"generated": rows(1.0, 1.09), "renderer": rows(1.0, 1.0), "autoencoder": rows(1.0, 1.0)}
    assert [line.reached for line in clip_lines(good, people)] == [True] * 10 + [None, None, None, True]
    bad = {**good, "generated": rows(0.0, 1.12)}
    verdicts = {line.name: line.reached for line in clip_lines(bad, {**people, "generated": similar_faces})}
    assert verdicts.pop("actions recognised") is False  # Only 7 of 8 actions are recognised.
    assert verdicts.pop("least recognised action") is False
    assert (verdicts.pop("places recognised"), verdicts.pop("head motion")) == (True, True)  # 12% is within 15%.
    assert verdicts.pop("optical flow (dynamic magnitude)") is True
    assert verdicts.pop("frames with a face") is None
    assert verdicts.pop("face similarity between frames of one clip") is None
    assert verdicts.pop("the same, for the least stable action") is None
    assert not any(verdicts.values())
    lines = list(action_lines(bad))
    assert lines[0].values == ("0.00", "1.00", "1.12 / 1.00", "1.12 / 1.00")
    assert [line.name for line in lines] == list(language.ACTIONS)


def test_faces_are_compared_between_clips_and_within_one() -> None:
    class Faces:
        def embed(self, frames):
            rows = np.zeros((len(frames), 2), np.float32)
            rows[:, int(frames[0, 0, 0, 0])] = 1
            rows[1] = np.nan
            return rows

    metrics: Any = SimpleNamespace(faces=Faces())  # `faces` uses no other attribute.
    clips = np.zeros((3, 4, 2, 2, 3), np.uint8)
    clips[2] = 1
    embeddings = faces(metrics, clips)
    assert [len(rows) for rows in embeddings] == [3, 3, 3]
    assert between_clips(embeddings).tolist() == [1, 0, 0]
    assert within_clips(embeddings) == 1
    assert within_clips([np.array([[1.0, 0.0], [0.6, 0.8], [0.0, 1.0]])]) == pytest.approx((0.6 + 0.8 + 0) / 3)
    metrics.faces = None
    with pytest.raises(ValueError, match=r"evaluation\.identity"):
        faces(metrics, clips)


def test_a_missed_goal_is_highlighted_in_the_table() -> None:
    text = markdown(["", "value"], [Line("a", ("1",), ">= 2", False), Line("b", ("2",))])
    assert text.splitlines()[2:] == ["| a | 1 | >= 2 | **no** |", "| b | 2 |  |  |"]


@pytest.mark.studies
def test_a_small_run_prints_the_tables_and_writes_the_sheet(tmp_path, capsys) -> None:
    sheet = tmp_path / "sheet.png"
    main(["--clips", "8", "--only", "clips", "--sheet", str(sheet), "--sampling.steps=2"])
    output = capsys.readouterr().out
    assert "8 clips, 2 steps, guidance 2.5, shift 3" in output
    line = next(line for line in output.splitlines() if line.startswith("| actions recognised"))
    assert line.split("|")[3].strip() == "1.000"  # This is the renderer's column.
    values = next(line for line in output.splitlines() if line.startswith("| warp error")).split("|")
    assert float(values[3]) < float(values[4].split(",")[0])  # The VAE round trip adds warp error.
    with Image.open(sheet) as picture:
        assert picture.size[0] > 1000
    with pytest.raises(SystemExit):
        main(["--clips", "3"])
    assert "8 or more" in capsys.readouterr().err
    with pytest.raises(recipe.RecipeError):
        main(["--sampling.stepz=2"])
