"""Tests the task that chooses and stores a person's pairs of winning and losing clips for preference training.

`choose_pairs` returns the number of pairs of each kind. It counts a pair as `P_still`, whatever its stored kind, if the
loser is a still copy, which repeats a clip's first frame. A clip is on the upper Pareto front if no other beats it in
every reward, and on the lower front if it beats no other in every reward.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from magicid import recipe
from magicid.errors import SelectionError
from magicid.runs.directory import Run
from magicid.schema import Identity, Pair, RewardRow, ScoredClip
from ray_jobs.steps.short_tasks import choose_pairs


def test_pairs_and_both_fronts_are_kept_in_the_run(tmp_path: Path) -> None:
    run = Run(str(tmp_path))
    settings = recipe.load("face-world")
    run.write("identities/ada/identity.parquet", [Identity("ada", "t", ["1.png"], references=[[1.0, 0.0]])], Identity)
    clip = ScoredClip(
        "moves",
        "V_t",
        "ada",
        "sft",
        "p",
        "a person nods",
        1,
        latents_uri="l",
        text_uri="t",
        still_uri="s",
        embeddings=[[0.6, 0.8], [0.8, 0.6]],
        motion_reward=2.0,
        semantics_reward=8.0,
        still_semantics=3.0,
    )
    stands = replace(clip, clip_id="stands", motion_reward=0.5, semantics_reward=2.0, still_uri=None)
    run.write("scored/ada/part-1.parquet", [clip, stands], ScoredClip)

    assert choose_pairs(run, settings, "ada", ["moves", "stands"]) == {"P_id": 0, "P_dy": 0, "P_still": 1}
    (pair,) = run.read("pairs/ada.parquet", Pair)
    assert (pair.winner_id, pair.loser_id, pair.loser_latents_uri) == ("moves", "moves-still", "s")
    rows = {row.clip_id: row for row in run.read("rewards/ada.parquet", RewardRow)}
    fronts = {name: (row.upper_front, row.lower_front) for name, row in rows.items()}
    assert fronts == {"moves": (True, True), "stands": (True, True), "moves-still": (False, False)}
    assert (rows["moves-still"].motion, rows["moves-still"].semantics) == (0.0, 3.0)

    run.write("scored/bob/part-1.parquet", [replace(stands, clip_id="other", identity_id="bob")], ScoredClip)
    run.write("identities/bob/identity.parquet", [Identity("bob", "t", ["1.png"], references=[[1.0, 0.0]])], Identity)
    with pytest.raises(SelectionError, match="no preference pair"):
        choose_pairs(run, settings, "bob", ["other"])
