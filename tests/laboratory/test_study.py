"""Tests `Study`, which trains and evaluates several methods on cartoon people, and resumes from stored results.

A `Plan` lists variants of preference training (HPO) and the steps at which each method is evaluated. `frames_steps`,
`tokens_steps` and `true_steps` belong to the baselines "dreambooth", "magicme" and "true_clips". "renderer" stands for
ground-truth clips. An HPO row's step includes the two steps of fine-tuning (SFT) before it, so "hpo 3" is HPO's first
step. The people are named dev-0, dev-1 and so on.
"""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path
from unittest import mock

import pytest

from magicid import recipe, storage
from magicid.errors import RecipeError
from magicid.laboratory import together
from magicid.laboratory._verdicts import Verdicts, summary
from magicid.laboratory.measuring import Measuring, measuring, measuring_in_process
from magicid.laboratory.methods import Plan, Variant
from magicid.laboratory.people import people
from magicid.laboratory.study import Study, settings_sha256
from magicid.laboratory.training import Trainer
from magicid.recipe import Recipe
from magicid.schema import MetricRow
from magicid.training.lora import state_sha256

PAPER_OVERRIDES = {
    "selection.fronts": "all", "selection.static_pairs": 20, "selection.dynamic_pairs": 40, "sft.captions": False,
}  # fmt: skip
PLAN = Plan(
    variants=(Variant("hpo"), Variant("paper", PAPER_OVERRIDES, named=False)), hpo_steps=(1, 2), people=2, prompts=2,
    sft_steps=(1, 3), frames_steps=(3,), tokens_steps=(2,), true_steps=(2,), lengths=(5,),
)  # fmt: skip
SMALLEST = {
    "repository.trained_clips": 4, "repository.base_clips": 4, "sampling.steps": 2, "sft.steps": 2,
    "sft.min_likeness": 0.0,  # Two steps learn no face.
}  # fmt: skip
TINY = SMALLEST | {"repository.trained_clips": 2, "repository.base_clips": 1, "stills.count": 1}


def run(settings: Recipe, pool: Measuring, out: Path) -> tuple[dict[str, MetricRow], list[str]]:
    """Run the study once, and return its rows keyed by method, step and clip ID, and its log messages."""
    messages: list[str] = []
    rows = Study(PLAN, 5, settings, pool, out, "cpu", messages.append).run()
    return {f"{row.method} {row.step} {row.clip_id}": row for row in rows}, messages


def completed_trainings(messages: list[str]) -> list[str]:
    """Return the names of the trainings that the log messages report as completed."""
    return [line.split(": loss")[0] for line in messages if ": loss" in line]


def approximately(value):
    """Allow rounding in a column. `pytest.approx` itself rejects nested lists, such as each frame's face boxes."""
    if isinstance(value, list):
        return [approximately(part) for part in value]
    return pytest.approx(value, rel=1e-3, abs=1e-3) if isinstance(value, float) else value


@pytest.mark.studies
def test_a_study_resumes_from_existing_results(tmp_path: Path) -> None:
    settings = recipe.load("face-world", SMALLEST)
    with measuring(settings, 1) as pool:
        rows, messages = run(settings, pool, tmp_path)
        assert all(row.clip_i is not None for row in rows.values())
        clips_per_step = PLAN.people * PLAN.prompts
        extra_length_clips = PLAN.people  # A quarter of the prompts (at least one) is also sampled with 5 frames.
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
            clips_per_step,
        )
        expected |= dict.fromkeys(
            ("sft 3", "sft_captions 3", "dreambooth 3", "hpo 4"), clips_per_step + extra_length_clips
        )
        assert Counter(key.rsplit(" ", 1)[0] for key in rows) == expected

        methods = ("sft", "sft_captions", "dreambooth", "magicme", "true_clips", "hpo", "paper")
        assert completed_trainings(messages) == [
            f"{method} of dev-{k}" for method in methods for k in range(PLAN.people)
        ]

        files = {file.name: file.stat().st_mtime_ns for file in tmp_path.iterdir()}
        resumed, messages = run(settings, pool, tmp_path)
        assert resumed == rows
        assert messages == [], "a complete study trains nothing"
        assert {file.name: file.stat().st_mtime_ns for file in tmp_path.iterdir()} == files

        (tmp_path / "paper-0004-seed5.parquet").unlink()
        resumed, messages = run(settings, pool, tmp_path)
        assert completed_trainings(messages) == ["paper of dev-0", "paper of dev-1"], (
            "only the missing method is retrained"
        )
        assert resumed.keys() == rows.keys()
        for key, row in rows.items():  # CPU rounding depends on memory alignment, so the last digits may differ.
            columns = vars(row)
            resumed_columns = vars(resumed[key])
            if row.method != "paper":
                assert resumed_columns == columns
            for name, value in columns.items():
                assert resumed_columns[name] == approximately(value), name


@pytest.mark.studies
def test_moving_copies_of_the_photos_are_trained_on(tmp_path: Path) -> None:
    settings = recipe.load("face-world", {**SMALLEST, "sft.moving": 2, "sft.captions": False})
    plan = Plan(variants=(Variant("hpo"),), hpo_steps=(1,), people=1, prompts=1)
    with (
        measuring_in_process(settings) as pool,
        mock.patch.object(Trainer, "sft", autospec=True, side_effect=Trainer.sft) as sft,
    ):
        rows = Study(plan, 0, settings, pool, tmp_path).run()
    assert {row.method for row in rows} == {"base", "renderer", "sft_moving", "hpo"}
    _, _, latents, texts, *_ = sft.call_args.args
    assert len(latents) == len(texts) == 6 + 2 * 6  # Six photos, and two copies of each.
    change_over_time = latents[:, :, 1:].diff(dim=2).abs().flatten(1).mean(1)
    assert change_over_time[6:].min() > change_over_time[:6].max()


@pytest.mark.studies
def test_further_rounds_train_on_fresh_clips_with_the_current_adapter_as_reference(tmp_path: Path) -> None:
    rounds = {"hpo.steps": 2, "hpo.validate_every": 1, "hpo.validation_clips": 2, "hpo.target_likeness": 1.0}
    settings = recipe.load("face-world", SMALLEST | rounds)
    plan = Plan(variants=(Variant("hpo", validated=True),), hpo_steps=(), people=1, prompts=1, steered=True)
    with (
        measuring_in_process(settings) as pool,
        mock.patch.object(Trainer, "hpo_round", autospec=True, side_effect=Trainer.hpo_round) as hpo,
    ):
        rows = Study(plan, 0, settings, pool, tmp_path).run()
    assert {(row.method, row.step) for row in rows} >= {("hpo", 6), ("hpo_steered", 6)}
    (first_reference, first_data), (second_reference, second_data) = (call.args[2:4] for call in hpo.call_args_list)
    assert state_sha256(first_reference) != state_sha256(second_reference)
    assert not first_data.pairs.kinds.keys() & second_data.pairs.kinds.keys()
    outcomes = json.loads((tmp_path / "hpo-0006-seed0.json").read_text())["dev-0"]
    assert [[candidate["step"] for candidate in outcome["candidates"]] for outcome in outcomes] == [[0, 1, 2]] * 2


@pytest.mark.studies
def test_people_whom_a_job_would_stop_count_as_failed_and_are_not_trained_again(tmp_path):
    settings = recipe.load("demo", TINY)
    no_pairs = {"selection.dynamic_pairs": 0, "repository.trained_clips": 1}
    variants = Variant("strict", {"sft.min_likeness": 0.9}, named=False), Variant("unpaired", no_pairs, named=False)
    plan = Plan(variants, hpo_steps=(1,), people=1, prompts=1, one_room=True)
    messages = []
    with measuring_in_process(settings) as pool:
        study = Study(plan, 0, settings, pool, tmp_path, say=messages.append)
        assert {row.method for row in study.run()} == {"base", "renderer", "sft_captions"}
        assert set(study.people[0].captions) == {"a person in the kitchen"}
        messages.clear()
        study.run()
        assert messages == []
        with pytest.raises(RecipeError, match="different settings"):
            Study(plan, 0, settings.with_overrides({"sft.auto_caption": False}), pool, tmp_path).run()
    for method, reason in (("strict", "SFT has not learned the face"), ("unpaired", "no preference pair")):
        (failure,) = Verdicts.read(tmp_path / f"{method}-0003-seed0.verdicts.json").problems["dev-0"]
        assert failure.problem.startswith(reason)
        # The columns count the people who are ready, flagged, not measured and failed.
        assert f"| {method} | 0 of 1 | 0 | 0 | 1 |" in summary(tmp_path)


@pytest.mark.studies
def test_a_folder_of_an_earlier_release_keeps_its_way_of_measuring(tmp_path, capsys):
    settings = recipe.load("demo", TINY)
    with measuring_in_process(settings) as pool:
        study = Study(Plan((), (), people=1, prompts=1), 0, settings, pool, tmp_path)
        released = {"sha256": settings_sha256(settings, study.rows.base_sha256, steered=False)}
        storage.write_json(str(tmp_path / "settings.json"), released)
        (rendered,) = (row for row in study.run() if row.method == "renderer")
    assert (rendered.traits, rendered.true_traits, rendered.colours) == (1, None, {})
    assert "choose another output folder" in capsys.readouterr().out


@pytest.mark.studies
def test_the_adapters_for_two_people_train_on_preference_pairs(tmp_path):
    settings = recipe.load("demo", TINY | {"hpo.validation_clips": 0})
    with mock.patch.object(Trainer, "hpo_round", autospec=True, side_effect=Trainer.hpo_round) as hpo:
        stack = together.adapters(settings, people("dev", 1), 1, tmp_path / "adapters.safetensors")
    _, _, sft, data, *_ = hpo.call_args.args
    assert data.pairs.kinds
    assert state_sha256({name: tensors[0] for name, tensors in stack.items()}) != state_sha256(sft)
