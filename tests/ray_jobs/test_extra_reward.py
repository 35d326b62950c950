"""The reward of examples/exposure.py in a whole job on Ray. Only the job's processes can import it by its path."""

import os

import pytest
from typer.testing import CliRunner

from magicid import cli
from magicid.method.rounds import training_data
from magicid.runs.directory import Run, candidates_uri, clip_uri, pairs_uri
from magicid.schema import Candidate, MetricRow, Pair, ScoredClip
from tests.ray_jobs import job
from tests.runs.declared import check_declared

pytestmark = [pytest.mark.process_timing, pytest.mark.slow, pytest.mark.xdist_group("ray-2")]

# Each prompt has two clips, as in the shipped recipes. The limit of two pairs causes a warning.
SETTINGS = {
    "rewards.extra": ["exposure:Exposure"], "prompts.training": 4, "repository.trained_clips": 8,
    "selection.static_pairs": 0, "sampling.frames": 5, "rewards.semantics_frames": 5, "sampling.steps": 4,
    "sft.steps": 1, "hpo.steps": 1, "hpo.validate_every": 1, "stills.times": 0, "evaluation.clips": 1,
    "selection.rewards": "id+dy", "selection.reward_pairs": 2,
    "evaluation.classifier": "",  # Its video features need ten frames.
}  # fmt: skip


def test_the_example_adds_its_own_pairs_and_its_run_opens_without_it(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(job.ROOT / "examples"), prepend=os.pathsep)
    out, log = tmp_path / "run", tmp_path / "log"
    assert job.finish(job.command(out, job.write_people(tmp_path, "ada"), **SETTINGS), log) == 0, log.read_text()

    run = Run(str(out))
    clips = run.read_parts("scored", ScoredClip)
    for clip in clips:
        assert ("ScoreExposure" in clip.seconds) == (clip.reward("exposure") is not None) == (clip.kind != "V_id")
    assert [list(row.extra) for row in run.read(candidates_uri("ada"), Candidate)] == [["exposure"]] * 2

    pairs = run.read(pairs_uri("ada"), Pair)
    own = [pair for pair in pairs if pair.kind == "P_reward:exposure"]
    assert {pair.winner_rewards[3] > pair.loser_rewards[3] for pair in own} == {True}
    without = training_data(run.recipe().without_extra_rewards(), run.identity("ada"), clips).selection.pairs
    assert [pair.pair_id for pair in pairs] == [pair.pair_id for pair in without + own]

    for command in ("status", "report"):
        result = CliRunner().invoke(cli.app, [command, str(out)])
        assert result.exit_code == 0, result.output
    assert "The recipe adds exposure." in (out / "report.html").read_text()
    for file in (log, out / "report.html"):
        for text in (f"still-copy, {len(own)} by exposure", "the reward exposure ranks", " before HPO, "):
            assert text in " ".join(file.read_text().split())

    # The base model's evaluation clip is shared and survives a deletion, but here only this person's table names it.
    (base,) = (row for row in run.read_parts("evaluation/ada", MetricRow) if row.method == "base")
    for suffix in (".mp4", ".safetensors"):
        (out / clip_uri(base.clip_id, suffix)).unlink()
    check_declared(out, tmp_path, "ada", "bruno")
