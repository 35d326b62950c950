"""Scores of different values of `rewards.definition` are never mixed.

The setting selects how a clip is scored. With "frame", face similarity is averaged over the frames that have a face.
With "person", which `clip` and the recipe `face-world` use, frames count as 0 after the person has left. "acting"
differs from "person" in how it scores motion.
"""

from dataclasses import replace
from types import SimpleNamespace

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from magicid import recipe, schema
from magicid.errors import RecipeError, SelectionError, StorageError
from magicid.evaluation import results
from magicid.laboratory import repositories
from magicid.method.selection import select_pairs, with_identity_reward
from magicid.runs.directory import Run
from magicid.schema import Clip, MetricRow, ScoredClip
from tests.method.scored_clips import clip, rules


def test_rows_of_an_older_run_keep_their_definition_and_their_reward(tmp_path):
    leaves = clip("leaves", "V_t", embeddings=[[1.0, 0.0], None])
    table = pa.Table.from_pylist(schema.to_rows([leaves]), schema.arrow_schema(ScoredClip))
    (tmp_path / "scored").mkdir()
    older_columns = table.column_names[: table.column_names.index("has_cut")]
    pq.write_table(table.select(older_columns), tmp_path / "scored" / "part.parquet")
    (stored,) = Run(str(tmp_path)).read_parts("scored", ScoredClip)
    assert stored.definition == "frame"
    assert [each.identity_reward for each in with_identity_reward([stored, leaves], [[1.0, 0.0]])] == [1.0, 0.5]


def test_selection_rejects_clips_of_both_definitions():
    with pytest.raises(SelectionError, match=r"different reward definitions \(frame and person\)"):
        select_pairs("ann", [clip("new", "V_t"), clip("shared", "V_s", definition="frame")], rules())


def test_a_run_cannot_change_its_definition(tmp_path):
    new = recipe.load("face-world")
    (tmp_path / "recipe.toml").write_text(new.to_toml().replace('definition = "person"\n', ""))
    with pytest.raises(StorageError, match=r'rewards.definition = "person" \(was "frame"\)'):
        Run(str(tmp_path)).check_recipe(new)


def test_a_person_cannot_override_the_definition():
    with pytest.raises(RecipeError, match="cannot override"):
        recipe.load("face-world").for_identity({"rewards.definition": "frame"})


def test_a_study_scores_a_clip_again_for_another_definition_or_for_competing_copies(tmp_path, monkeypatch):
    asked = []

    def rewards(clips, videos, kinds, rates_still_copies):
        asked.append((clips[0].definition, rates_still_copies))
        return clips

    settings = recipe.load("face-world")
    backbone = SimpleNamespace(recipe=settings, device="cpu")
    study = repositories.Repositories(Run(str(tmp_path)), backbone, SimpleNamespace(rewards=rewards), print)
    monkeypatch.setattr(study, "_generate", lambda settings, clips: clips)
    monkeypatch.setattr(repositories, "read_clip", lambda path: (None, 8))
    monkeypatch.setattr(repositories, "with_motion", lambda clip, frames, model: clip)
    request = Clip("a", "V_t", "ada", "sft", "p", "a person nods", 0, video_uri="a.mp4", still_uri="a.still")
    for overrides in ({}, {"rewards.definition": "frame"}, {"selection.still_copies": "compete"}, {}):
        study._score(settings.with_overrides(overrides), [request])
    assert asked == [("person", False), ("frame", False), ("person", True)]


def test_results_of_both_definitions_are_not_averaged_and_are_compared_only_with_a_warning(tmp_path, caplog):
    old = MetricRow("a", "ada", "hpo", "p", 0, 0.5, 1.0, 1.0, 1.0, 8, 13, 48, 48, None)
    files = [str(tmp_path / name) for name in ("old.parquet", "new.parquet")]
    results.write(files[0], [old])
    results.write(files[1], [replace(old, clip_id="b", definition="person")])
    with pytest.raises(StorageError, match=r"'hpo' were measured with different values of rewards\.definition"):
        results.read(files)
    assert len(results.read([f"{files[0]}=old", files[1]])) == 2
    assert "comparable only for clips that show one face" in caplog.text
    results.write(files[0], [replace(old, definition="acting")])
    assert len(results.read(files)) == 2, "`person` and `acting` measure the same faces"
