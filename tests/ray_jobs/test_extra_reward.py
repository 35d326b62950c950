"""The reward of examples/exposure.py in a whole job on Ray. Only the job's processes can import it by its path."""

import os

import pytest
from typer.testing import CliRunner

from magicid import cli
from magicid.adapters.rounds import training_data
from magicid.runs.directory import Run, candidates_uri, pairs_uri
from magicid.schema import Candidate, Pair, ScoredClip
from tests.ray_jobs import job
from tests.runs.declared import check_declared

pytestmark = [pytest.mark.process_timing, pytest.mark.slow, pytest.mark.xdist_group("ray-2")]

# With one prompt and without the prompt reward, these few clips give about ten Pareto pairs.
SETTINGS = {
    "rewards.extra": ["exposure:Exposure"], "prompts.training": 1, "repository.trained_clips": 8,
    "selection.static_pairs": 0, "sampling.frames": 5, "rewards.semantics_frames": 5, "sampling.steps": 4,
    "sft.steps": 1, "hpo.steps": 1, "hpo.validate_every": 1, "stills.times": 0, "evaluation.clips": 0,
    "selection.rewards": "id+dy",
}  # fmt: skip


def test_the_example_changes_the_pairs_and_its_run_opens_without_it(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(job.ROOT / "examples"), prepend=os.pathsep)
    out, log = tmp_path / "run", tmp_path / "log"
    assert job.finish(job.command(out, job.write_people(tmp_path, "ada"), **SETTINGS), log) == 0, log.read_text()

    run = Run(str(out))
    clips = run.read_parts("scored", ScoredClip)
    for clip in clips:
        assert ("ScoreExposure" in clip.seconds) == (clip.reward("exposure") is not None) == (clip.kind != "V_id")
    assert [list(row.extra) for row in run.read(candidates_uri("ada"), Candidate)] == [["exposure"]] * 2

    def winner_is_better_exposed(pairs):
        exposure = {clip.clip_id: clip.reward("exposure") for clip in clips}
        return {exposure[pair.winner_id] > exposure[pair.loser_id] for pair in pairs if pair.loser_kind != "V_still"}

    without = training_data(run.recipe().without_extra_rewards(), run.identity("ada"), clips)
    assert False in winner_is_better_exposed(without.selection.pairs)
    assert winner_is_better_exposed(run.read(pairs_uri("ada"), Pair)) == {True}

    for command in ("status", "report"):
        result = CliRunner().invoke(cli.app, [command, str(out)])
        assert result.exit_code == 0, result.output
    assert "The recipe adds exposure." in (out / "report.html").read_text()
    check_declared(out, tmp_path, "ada", "bruno")
