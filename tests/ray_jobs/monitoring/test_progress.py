"""The display prints user-supplied text verbatim, and no symbols of the paper."""

from __future__ import annotations

import io

from rich.console import Console

from magicid.method.pair_kinds import describe_pairs
from ray_jobs.monitoring.progress import Display, describe_metrics


def test_markup_in_names_and_reasons_is_only_text() -> None:
    output = io.StringIO()
    with Display(Console(file=output, width=100)) as display:
        display.say("skipped identity [/x]: no such file [/tmp/a] [red]", "yellow")
        display.show("sft [/b]", 0, 2)
        display.show("sft [/b]", 2, 2, "loss [1]")
    assert output.getvalue().splitlines() == [
        "skipped identity [/x]: no such file [/tmp/a] [red]",
        "sft [/b]: 0 of 2",
        "sft [/b]: 2 of 2  loss [1]",
    ]


def test_a_terminal_shows_bars() -> None:
    output = io.StringIO()
    with Display(Console(file=output, width=120, force_terminal=True)) as display:
        display.show("hpo [/b]", 1, 2, "[note]")
    assert "hpo [/b]" in output.getvalue()
    assert "1/2" in output.getvalue()


def test_progress_is_described_in_words() -> None:
    metrics = {"loss": 0.6931, "accuracy": 0.75, "gradient_factor": 0.001, "likeness": 0.518}
    assert describe_metrics(metrics) == "loss 0.693, 75% of pairs ranked correctly, likeness 0.52"
    assert describe_metrics({}) == ""
    assert describe_pairs({"P_id": 4, "P_dy": 31, "P_still": 2}) == "4 static, 31 Pareto, 2 still-copy"
