"""Tests the training job's error reports and its choice of the best checkpoint, without a cluster.

`Accounts` is the driver's bookkeeping, and its `rejected` lists the problems that it has reported.
"""

from __future__ import annotations

import io
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from rich.console import Console
from typer.testing import CliRunner

from magicid import recipe
from magicid.clips.prompts import load_prompts
from magicid.people.manifests import ManifestRow
from magicid.runs.directory import Run, candidates_uri, identity_uri
from magicid.runs.lease import Lease
from magicid.runs.ledger import Ledger
from magicid.schema import Candidate, ClipSummary, Identity, Prompt, Rejected, ScoredClip
from ray_jobs import customize
from ray_jobs.customize import report_long_prompts
from ray_jobs.monitoring.accounts import Accounts
from ray_jobs.monitoring.progress import Display
from ray_jobs.monitoring.tracing import Traces, provider
from ray_jobs.steps.short_tasks import choose_adapter
from tests.ray_jobs.instant import NoMetrics


@pytest.fixture
def screen() -> io.StringIO:
    return io.StringIO()


@pytest.fixture
def accounts(tmp_path: Path, screen: io.StringIO) -> Iterator[Accounts]:
    """The bookkeeping of a run that has just started."""
    settings = recipe.load("face-world")
    run = Run(str(tmp_path))
    lease = Lease.take(run, settings.fleet.lease_s)
    display = Display(Console(file=screen, width=200))
    traces = Traces(run.location, provider())
    accounts = Accounts(settings, run, Ledger(run, lease.fence), display, NoMetrics(), traces)
    yield accounts
    accounts.ledger.close()
    lease.release()


def test_truncated_prompts_are_reported_without_their_text(accounts: Accounts, screen: io.StringIO) -> None:
    long = Prompt("0a1b", "a {class_word}" + " in the snow" * 8, "training")
    report_long_prompts([*load_prompts(accounts.recipe.prompts), long], accounts)
    problem = "it has 26 tokens, of which the video model reads the first 19"
    assert accounts.rejected == [Rejected("prompt", "0a1b", problem, "start a new run with shorter prompts")]
    assert problem in screen.getvalue()
    assert "snow" not in screen.getvalue()


def test_an_unexpected_exception_exits_without_waiting_for_waves(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def broken(*_: object) -> None:
        raise RuntimeError("a defect")

    monkeypatch.setattr(customize, "connect", broken)
    monkeypatch.setattr(customize.os, "_exit", sys.exit)
    line = ["--identities", "people.jsonl", "--out", str(tmp_path)]
    assert CliRunner().invoke(customize.app, line).exit_code == 2


def test_a_failed_shared_clip_is_reported_once(accounts: Accounts) -> None:
    accounts.ledger.update("ada", owner="team", state="running")
    # `again` is the reason for a retry. Clip b is shared by all people, and the person of clip c is not in the run.
    failed = [
        ClipSummary(name, "V_s", whose, again="it fell") for name, whose in (("a", "ada"), ("b", None), ("c", "gone"))
    ]
    accounts.reject_clips(failed)
    assert [row.name for row in accounts.rejected] == ["a", "b"]
    record = accounts.ledger.records["ada"]
    assert (record.failed_clips, record.problem) == (1, "clip a: it fell")


def test_a_warning_does_not_exclude_a_photo(accounts: Accounts, screen: io.StringIO) -> None:
    warnings = ["3.png shows no face", "1.png is small", "2.png is turned away"]
    person = Identity("ada", "team", ["identities/ada/photo-1.png", "identities/ada/photo-2.png"], warnings=warnings)
    accounts.photos(ManifestRow("ada", ["1.png", "2.png", "3.png"]), person)
    assert [row.problem for row in accounts.rejected] == ["3.png shows no face"]
    assert screen.getvalue().count("skipped") == 1
    assert "ada: 2.png is turned away" in screen.getvalue()


def test_the_best_adapter_is_chosen_by_its_clips_and_the_choice_is_kept(tmp_path: Path) -> None:
    run = Run(str(tmp_path))
    run.write(identity_uri("ada"), [Identity("ada", "team", [], references=[[1.0, 0.0]])], Identity)

    def clip(name: str, kind: str, face: list[float]) -> ScoredClip:
        return ScoredClip(name, kind, "ada", "hpo", "", "a person nods", 7, embeddings=[face, face], motion_reward=2.0)

    # These clips come from the starting adapter (step 0) and from the checkpoints at steps 25 and 50. Their likeness is
    # the cosine with ada's reference embedding, which is their first coordinate.
    rows = [clip("sft", "V_t", [0.6, 0.8]), clip("25", "candidate", [0.8, 0.6]), clip("50", "candidate", [0.0, 1.0])]
    run.append("scored/ada", rows, ScoredClip)
    chosen = choose_adapter(run, "ada", ["sft"], {25: ["25"], 50: ["50", "not made"]})
    assert chosen is not None
    assert (chosen.best.step, round(chosen.best.likeness, 2)) == (25, 0.8)
    kept = run.read(candidates_uri("ada"), Candidate)
    assert [(row.step, row.chosen) for row in kept] == [(0, False), (25, True), (50, False)]
    assert choose_adapter(run, "ada", ["sft"], {50: ["50"]}) == chosen
