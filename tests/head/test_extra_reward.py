"""Tests a user-defined reward, that of examples/exposure.py, in a whole training job on Ray.

`finished` is the directory of a run with this reward, in which only ada had preference training. Only the job's
processes can import the reward by its path. It follows the three built-in rewards, so its index is 3, and it does not
score the clips that repeat a photo ("V_id").
"""

import shutil

import pytest
from typer.testing import CliRunner

from magicid import cli
from magicid.method.rounds import training_data
from magicid.runs.directory import Run, candidates_uri, pairs_uri
from magicid.schema import Candidate, Pair, ScoredClip

pytestmark = [pytest.mark.process_timing, pytest.mark.slow, pytest.mark.xdist_group("ray")]


def test_the_example_adds_its_own_pairs_and_its_run_opens_without_it(finished, home, tmp_path):
    # The report is written again below.
    out = shutil.copytree(finished, tmp_path / "run")
    log = home / "job.log"
    run = Run(str(out))
    clips = run.read_parts("scored", ScoredClip)
    for clip in clips:
        assert ("ScoreExposure" in clip.seconds) == (clip.reward("exposure") is not None) == (clip.kind != "V_id")
    assert [list(row.extra) for row in run.read(candidates_uri("ada"), Candidate)] == [["exposure"]] * 2

    pairs = run.read(pairs_uri("ada"), Pair)
    own = [pair for pair in pairs if pair.kind == "P_reward:exposure"]
    assert {pair.winner_rewards[3] > pair.loser_rewards[3] for pair in own} == {True}
    clips = [clip for clip in clips if clip.identity_id != "bruno"]
    without = training_data(run.recipe().without_extra_rewards(), run.identity("ada"), clips).selection.pairs
    assert [pair.pair_id for pair in pairs] == [pair.pair_id for pair in without + own]

    for command in ("status", "report"):
        result = CliRunner().invoke(cli.app, [command, str(out)])
        assert result.exit_code == 0, result.output
    assert "The recipe adds exposure." in (out / "report.html").read_text()
    for file in (log, out / "report.html"):
        for text in (f"still-copy, {len(own)} by exposure", "the reward exposure ranks", " before HPO, "):
            assert text in " ".join(file.read_text().split())
