"""The parts of a pass that need no cluster: forming blocks, reusing stored rows, and restarting after errors.

A pass generates and scores a list of clips with Ray Data, in blocks of up to four. A clip's kind is `V_s` if it comes
from the base model, `V_t` if it comes from a person's fine-tuned adapter, and `V_id` if it repeats a photo.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest

from magicid import recipe
from magicid.errors import MagicIDError
from magicid.runs.directory import Run
from magicid.schema import Clip, ScoredClip
from ray_jobs.clips.passes import CLIPS_PER_BLOCK, read_stored_results, result_key, split_into_blocks
from ray_jobs.clips.rows import deduplicate_rows
from ray_jobs.clips.stages import with_work
from ray_jobs.runtime import ray_data
from ray_jobs.runtime.ray_data import pack_block, retry_until_done, unpack_block


def clip(name: str, **values: object) -> ScoredClip:
    return dataclasses.replace(ScoredClip(name, "V_t", "ada", "sft", "p", "a person nods", 0), **values)


def test_blocks_keep_the_order_are_small_and_have_rows_of_one_folder() -> None:
    wanted = [clip(f"c{i}", identity_id="ab"[i % 2]) for i in range(2 * CLIPS_PER_BLOCK + 2)]
    made = split_into_blocks(wanted)
    assert [[c.clip_id for c in block] for block in made] == [
        ["c0", "c2", "c4", "c6"],
        ["c8"],
        ["c1", "c3", "c5", "c7"],
        ["c9"],
    ]
    assert pack_block(made[0]).num_rows == 1
    assert unpack_block(pack_block(made[0])) == made[0]


def test_a_good_row_counts_and_one_that_failed_is_tried_again(tmp_path: Path) -> None:
    run = Run(str(tmp_path))
    base = clip("base", identity_id=None, kind="V_s", method="base")
    run.append("scored/ada", [clip("a"), clip("b", error="it fell"), clip("c", motion_error="no card")], ScoredClip)
    run.append("scored/ada", [clip("b"), clip("a", error="late")], ScoredClip)
    run.append("scored/_shared", [base], ScoredClip)
    wanted: list[Clip] = [clip(name) for name in "abcd"]
    assert {name for _, name in read_stored_results(run, [*wanted, base])} == {"a", "b", "base"}
    assert result_key(base) == (None, "base")
    held = clip("a", still_uri="its first frame")  # regenerated, because rows of older versions lack the still
    assert read_stored_results(run, [held]) == {}
    assert deduplicate_rows([clip("a"), held]) == {"a": held}
    rows = deduplicate_rows(run.read_parts("scored/ada", ScoredClip))
    assert {name: row.error or row.motion_error for name, row in rows.items()} == {"a": None, "b": None, "c": "no card"}


def test_only_stages_with_work_are_included() -> None:
    def names(kind: str) -> list[str]:
        return [stage.name for stage in with_work(recipe.load("hunyuan-paper"), [clip("a", kind=kind)])]

    assert names("evaluation") == ["GenerateClips", "MeasureClips"]
    assert names("V_t") == ["GenerateClips", "ScoreMotion", "ScoreSemantics", "ScoreIdentity"]


def test_only_a_pass_of_photos_leaves_out_the_transformer() -> None:
    def parts(*kinds: str) -> tuple[str, ...]:
        return with_work(recipe.load("wan-480p"), [clip(kind, kind=kind) for kind in kinds])[0].parts

    assert parts("V_id") == ("vae", "text")
    assert "transformer" in parts("V_id", "V_t")


def test_a_failing_pass_is_restarted_until_it_stops_making_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ray_data, "PAUSE_S", 0)
    monkeypatch.setattr(ray_data.gc, "collect", lambda: 0)  # There are no actors to free, and it takes a second.
    todo = list(range(8))
    passes = list[int]()

    def work(missing: object) -> None:
        passes.append(len(todo))
        if len(todo) > 2:  # each pass makes some progress before the disk fills up
            todo.pop()
        raise OSError("no space left")

    with pytest.raises(MagicIDError, match=r"the pools cannot work: .*no space left"):
        retry_until_done(lambda: [*todo], work, "the pools cannot work")
    assert passes == [8, 7, 6, 5, 4, 3, 2, 2]
    retry_until_done(lambda: [*todo], lambda missing: todo.clear(), "never")
