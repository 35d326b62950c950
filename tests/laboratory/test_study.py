"""A study that was stopped goes on where it was."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from unittest import mock

import pytest

from magicid import recipe
from magicid.laboratory.measuring import Measuring, measuring
from magicid.laboratory.methods import Plan, Variant
from magicid.laboratory.study import Study
from magicid.laboratory.training import Trainer
from magicid.recipe import Recipe
from magicid.schema import MetricRow

LETTER = {
    "selection.fronts": "all", "selection.static_pairs": 20, "selection.dynamic_pairs": 40, "sft.captions": False,
}  # fmt: skip
PLAN = Plan(
    variants=(Variant("hpo"), Variant("paper", LETTER, named=False)), hpo_steps=(1, 2), people=2, prompts=2,
    sft_steps=(1, 3), frames_steps=(3,), tokens_steps=(2,), true_steps=(2,), lengths=(5,),
)  # fmt: skip
SMALLEST = {
    "repository.trained_clips": 4, "repository.base_clips": 4, "sampling.steps": 2, "sft.steps": 2,
}  # fmt: skip


def run(settings: Recipe, pool: Measuring, out: Path) -> tuple[dict[str, MetricRow], list[str]]:
    """One start of the study: its rows by clip and method, and what it said."""
    said: list[str] = []
    rows = Study(PLAN, 5, settings, pool, out, "cpu", said.append).run()
    return {f"{row.method} {row.step} {row.clip_id}": row for row in rows}, said


def trained(said: list[str]) -> list[str]:
    """Whom the study told to have trained by what."""
    return [line.split(": loss")[0] for line in said if ": loss" in line]


@pytest.mark.studies
def test_a_study_goes_on_where_it_was(tmp_path: Path) -> None:
    settings = recipe.load("face-world", SMALLEST)
    with measuring(settings, 1) as pool:
        rows, said = run(settings, pool, tmp_path)
        assert all(row.clip_i is not None for row in rows.values())
        each = PLAN.people * PLAN.prompts
        long = PLAN.people  # a quarter of the prompts, at least one, once more in 5 frames
        expected = dict.fromkeys(
            (
                "base 0",
                "renderer 0",
                "sft 1",
                "sft 2",
                "sft_captions 1",
                "sft_captions 2",
                "magicme 2",
                "true_clips 2",
                "hpo 3",
                "paper 3",
                "paper 4",
            ),
            each,
        )
        expected |= dict.fromkeys(("sft 3", "sft_captions 3", "dreambooth 3", "hpo 4"), each + long)
        assert Counter(key.rsplit(" ", 1)[0] for key in rows) == expected

        methods = ("sft", "sft_captions", "dreambooth", "magicme", "true_clips", "hpo", "paper")
        assert trained(said) == [f"{method} of dev-{k}" for method in methods for k in range(PLAN.people)]

        files = {file.name: file.stat().st_mtime_ns for file in tmp_path.iterdir()}
        again, said = run(settings, pool, tmp_path)
        assert again == rows
        assert said == [], "all is there: nothing is trained"
        assert {file.name: file.stat().st_mtime_ns for file in tmp_path.iterdir()} == files

        (tmp_path / "paper-0004-seed5.parquet").unlink()
        again, said = run(settings, pool, tmp_path)
        assert trained(said) == ["paper of dev-0", "paper of dev-1"], "only this one is trained again"
        assert again.keys() == rows.keys()
        for key, row in rows.items():  # a CPU rounds by where a tensor lies in memory: the last digits may differ
            columns, others = vars(row), vars(again[key])
            if row.method != "paper":
                assert others == columns
            for name, value in columns.items():
                rounded = isinstance(value, (float, list))
                assert others[name] == (pytest.approx(value, rel=1e-3, abs=1e-3) if rounded else value), name


@pytest.mark.studies
def test_moving_copies_of_the_photos_are_trained_on(tmp_path: Path) -> None:
    settings = recipe.load("face-world", {**SMALLEST, "sft.moving": 2, "sft.captions": False})
    plan = Plan(variants=(Variant("hpo"),), hpo_steps=(1,), people=1, prompts=1)
    with (
        measuring(settings, 1) as pool,
        mock.patch.object(Trainer, "sft", autospec=True, side_effect=Trainer.sft) as sft,
    ):
        rows = Study(plan, 0, settings, pool, tmp_path).run()
    assert {row.method for row in rows} == {"base", "renderer", "sft_moving", "hpo"}
    _, _, latents, texts, *_ = sft.call_args.args
    assert len(latents) == len(texts) == 6 + 2 * 6  # Six photos, and two copies of each.
    change_over_time = latents[:, :, 1:].diff(dim=2).abs().flatten(1).mean(1)
    assert change_over_time[6:].min() > change_over_time[:6].max()
