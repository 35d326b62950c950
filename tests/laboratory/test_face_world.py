"""Tests the tool that measures how well the demo's video model imitates the renderer of its cartoon training clips.

The tool prints a table with one `Line` per metric. Its columns are generated clips, rendered clips, and rendered clips
after a round trip through the autoencoder. `Line.reached` says whether the generated clips meet the metric's target,
and is None for a metric without a target.
"""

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
    labelled = build_prompts(200)
    assert set(zip(labelled.actions.tolist(), labelled.places.tolist())) == {(a, p) for a in range(8) for p in range(8)}
    assert np.bincount(labelled.actions).tolist() == [25] * 8
    parsed = [language.parse(prompt) for prompt in labelled.prompts]
    assert parsed == list(zip(labelled.actions.tolist(), labelled.places.tolist()))
    assert len(set(labelled.prompts)) > 150


def rows(recognised: float, value: float) -> list[dict]:
    """Return the metrics of two clips for each of the eight actions.

    `recognised` is the classifier's accuracy on the first action, and `value` is the value of every motion metric.
    `change` and `second` are the first and second differences between frames.
    """
    names = ("temporal_consistency", "temporal_flickering", "change", "second", "warp_error", "dynamic_magnitude")
    row = {**dict.fromkeys((*names, "head_motion"), value), "place": 1.0, "face_detect_rate": 1.0}
    return [{**row, "action": 1.0 if i % 8 else recognised} for i in range(16)]


FACE_VECTORS = np.random.default_rng(0).normal(size=(8, 4))
VARIED_FACES = [np.stack([vector, vector]) for vector in FACE_VECTORS]  # eight clips with two frames each
WITHOUT_TARGET = {
    "frames with a face",
    "face similarity between frames of one clip",
    "the same, for the least stable action",
}


def beside_the_renderer(generated: list[dict]) -> dict[str, list[dict]]:
    return dict.fromkeys(SOURCES, rows(recognised=1.0, value=1.0)) | {"generated": generated}


def verdicts_of(generated: list[dict], generated_faces: list[np.ndarray]) -> dict[str, bool]:
    """Return whether each of the eleven targets is reached, by the metric's name."""
    embeddings = dict.fromkeys(SOURCES, VARIED_FACES) | {"generated": generated_faces}
    lines = list(clip_lines(beside_the_renderer(generated), embeddings))
    assert {line.name for line in lines if line.reached is None} == WITHOUT_TARGET
    return {line.name: line.reached for line in lines if line.name not in WITHOUT_TARGET}


def test_clips_within_ten_percent_of_the_renderer_reach_every_target() -> None:
    verdicts = verdicts_of(rows(recognised=1.0, value=1.09), VARIED_FACES)
    assert list(verdicts.values()) == [True] * 11


def test_worse_clips_reach_only_the_targets_with_a_wider_tolerance() -> None:
    similar_faces = [embeddings + 1 for embeddings in VARIED_FACES]  # The model should show a variety of people.
    verdicts = verdicts_of(rows(recognised=0.0, value=1.12), similar_faces)
    reached = {name for name, is_reached in verdicts.items() if is_reached}
    # The places are unchanged, and these two motion metrics may differ by 15%.
    assert reached == {"places recognised", "head motion", "optical flow (dynamic magnitude)"}


def test_each_action_gets_a_line() -> None:
    lines = list(action_lines(beside_the_renderer(rows(recognised=0.0, value=1.12))))
    # Generated and rendered clips are compared in the action's accuracy, and then in two motion metrics.
    assert lines[0].values == ("0.00", "1.00", "1.12 / 1.00", "1.12 / 1.00")
    assert [line.name for line in lines] == list(language.ACTIONS)


def test_faces_are_compared_between_clips_and_within_one() -> None:
    class Faces:
        """Reads the person from a clip's first pixel, and finds no face in its second frame."""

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


def test_faces_cannot_be_compared_without_a_recogniser() -> None:
    with pytest.raises(ValueError, match=r"evaluation\.identity"):
        faces(SimpleNamespace(faces=None), np.zeros((1, 4, 2, 2, 3), np.uint8))


def test_a_missed_goal_is_highlighted_in_the_table() -> None:
    text = markdown(["", "value"], [Line("a", ("1",), ">= 2", False), Line("b", ("2",))])
    assert text.splitlines()[2:] == ["| a | 1 | >= 2 | **no** |", "| b | 2 |  |  |"]


@pytest.mark.studies
def test_a_small_run_prints_the_tables_and_writes_a_contact_sheet(tmp_path, capsys) -> None:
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


def test_fewer_clips_than_actions_are_rejected(capsys) -> None:
    with pytest.raises(SystemExit):
        main(["--clips", "3"])
    assert "8 or more" in capsys.readouterr().err


def test_a_misspelled_recipe_key_is_rejected() -> None:
    with pytest.raises(recipe.RecipeError):
        main(["--sampling.stepz=2"])
