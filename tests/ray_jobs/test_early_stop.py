"""An adapter's evaluation stops after four or eight of its twelve clips if the verdict is clearly "ready".

The first `evaluation.stop_early_after` people always get all clips, and 0 disables the early stop. `instant` runs the
real driver with stubs for Ray and the models. `bench.replay` applies the rule to given scores, and counts how many
adapters stop at each number of clips and how many verdicts differ from a full evaluation's.
"""

import json
from collections import Counter
from unittest.mock import patch

import pytest
from typer.testing import CliRunner

from benchmarks import bench_early_stop as bench
from magicid import adapters, recipe
from magicid.cli import app
from magicid.clips.prompts import load_prompts
from magicid.errors import LeaseError
from magicid.evaluation.verdict import Assessor
from magicid.operations.planning import plan
from magicid.operations.planning._estimate import _TYPICAL_STOPS
from magicid.runs.directory import Run
from magicid.schema import MetricRow
from ray_jobs.clips import passes
from tests.ray_jobs import instant

# Each person's held-out similarity, clips and verdict. Ada is the first, and finn's training ends with a warning.
PEOPLE = {
    "ada": (0.9, 12, "ready"),
    "bruno": (0.9, 4, "ready"),
    "chidi": (0.65, 8, "ready"),
    "dana": (0.56, 12, "ready"),
    "eve": (0.3, 12, "flagged"),
    "finn": (0.9, 12, "flagged"),
}


def likeness(clip):
    if clip.kind == "evaluation":
        return PEOPLE[clip.identity_id][0]
    return 0.1 if clip.identity_id == "finn" else 0.9


@pytest.mark.slow
@pytest.mark.parametrize("interrupted", [False, True])
def test_only_unclear_verdicts_get_further_clips_in_shared_passes(tmp_path, interrupted):
    people = instant.manifest(tmp_path, list(map(instant.person, PEOPLE)))
    settings = instant.settings(evaluation__clips=12, evaluation__stop_early_after=1, evaluation__sft_identities=1)
    make = passes.generate_and_score
    made = []
    run = Run(str(tmp_path / "run"))

    def recording(settings, run, job, clips, *arguments, **keywords):
        result = make(settings, run, job, clips, *arguments, **keywords)
        if counts := Counter(clip.identity_id for clip in clips if (clip.kind, clip.method) == ("evaluation", "hpo")):
            made.append(counts)
            if interrupted and len(made) == 1:
                instant.stop(None, "ada")
        return result

    with patch.object(passes, "generate_and_score", recording):
        if interrupted:
            with pytest.raises(LeaseError):
                instant.start(people, tmp_path / "run", settings, likeness=likeness)
        records = instant.start(people, tmp_path / "run", settings, likeness=likeness).records

    assert made[1:] == [{"chidi": 4, "dana": 4, "eve": 8}, {"dana": 4}]
    rows = Counter((row.identity_id, row.method) for row in run.read_parts("evaluation", MetricRow))
    for name, (_, clips, state) in PEOPLE.items():
        ((_, manifest),) = adapters.list_manifests(run.location, name)
        assert rows[name, "hpo"] == rows[name, "base"] == manifest["metrics"]["face_sim_n"] == clips
        assert Assessor(run, records).assess(name).state.code == state


def test_the_gpu_recipes_stop_except_the_papers_and_the_one_with_cheap_clips():
    for name in recipe.shipped():
        settings = recipe.load(name)
        stops = settings.resources.worker_gpus and name not in ("hunyuan-paper", "wan-480p-fast")
        assert settings.evaluation.stop_early_after == (10 if stops else 0)


def test_a_stored_run_keeps_its_hash_and_all_its_clips(tmp_path):
    run = Run(str(tmp_path))
    stored = recipe.load("wan-480p", {"evaluation.stop_early_after": 0})
    run.open(stored, "base")
    assert "stop_early" not in (tmp_path / "recipe.toml").read_text()
    assert run.recipe_for("wan-480p", {}).evaluation.stops == []
    assert recipe.load("wan-480p").content_sha256 == stored.content_sha256


def test_each_stop_has_the_same_share_of_prompts_with_small_faces():
    prompts = [prompt.text for prompt in load_prompts(recipe.load("wan-480p").prompts) if prompt.split == "heldout"]
    assert [sum(text.startswith("Medium shot") for text in prompts[:count]) for count in (4, 8, 12)] == [2, 4, 6]


def test_at_most_one_stored_verdict_in_a_hundred_changes():
    files = (bench.DEFAULTS, bench.RESULTS / "dev-parts.parquet")
    stored = [clips for file in files for clips in bench.stored_adapters(file)]
    outcome = bench.replay(bench.FACE_WORLD, [*stored, *bench.shuffled(stored, 5)])
    assert outcome.clips[4] + outcome.clips[8] >= 30
    assert outcome.changed <= 0.01 * outcome.clips.total()


def test_the_plan_estimates_the_stops_with_the_spread_of_published_clips():
    people = [clips for spread in bench.MOTION_SPREADS for clips in bench.with_published_spread(8, spread)]
    outcome = bench.replay(bench.GPU, people)
    shares = {count: outcome.clips[count] / outcome.clips.total() for count in (4, 8)}
    assert shares == pytest.approx(_TYPICAL_STOPS, abs=0.08)

    command = ["plan", "--recipe=wan-480p", "--gpu=h100", "--people=500"]
    hours = json.loads(CliRunner().invoke(app, [*command, "--json"]).output)["gpu_hours_range"]
    assert hours["least"] < 1.75 * 500 < hours["typical"] < 1.9 * 500 < 2.0 * 500 < hours["most"]
    saved = hours["most"] - hours["typical"]
    assert f"clear verdicts saving {saved:.0f} " in CliRunner().invoke(app, [*command, "--details"]).output


@pytest.mark.parametrize(("name", "people"), [("wan-480p", 10), ("hunyuan-paper", 500), ("wan-trial", 500)])
def test_the_plan_has_no_range_if_no_one_can_stop(name, people):
    planned = plan.plan(recipe.load(name))
    assert set(planned.totals_with_early_stop(people).values()) == {planned.total(people)}
