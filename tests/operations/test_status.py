"""Tests of the status that is computed from a run's files, and of its rendering.

The ledger records each person's state, stage and device time. The lease names the driver process and has its heartbeat.
The numbers 7 and 8 are fencing tokens, which increase with each new driver.
"""

from __future__ import annotations

import io
import json
import os
import socket
from pathlib import Path

import pytest
from rich.console import Console

from magicid import recipe, storage
from magicid.errors import StorageError
from magicid.operations import status, status_view
from magicid.runs import lease, ledger, stills
from magicid.runs.directory import Run
from magicid.runs.ledger import Ledger
from magicid.runs.stills import Still, StillSet

NOW = 1_800_000_000.0


def write_lease(run: Run, *, state: str = "driving", heard_s: float = 3.0, began_s: float = 1000.0) -> None:
    """Write a lease for this process that started `began_s` seconds ago, with a heartbeat `heard_s` seconds ago."""
    content = {
        "fence": 7,
        "host": socket.gethostname(),
        "pid": os.getpid(),
        "began": NOW - began_s,
        "submission": "s-1",
    }
    storage.write_json(run.path("driver", "lease-00000007.json"), content)
    beat = {"state": state, "number": 5, "at": NOW - heard_s, "lease_s": 60}
    storage.write_json(run.path("driver", "beat-00000007.json"), beat)


@pytest.fixture
def run(tmp_path: Path) -> Run:
    """A run with a running driver, two tenants and four people: one in each state except cancelled."""
    run = Run(str(tmp_path / "run"))
    writer = Ledger(run, 7, every_s=0)
    at = NOW - 900
    writer.update(
        "ada", owner="a", state=ledger.DONE, stage="publish", arrived=at, began=at, ended=NOW - 100, adapter="v"
    )
    writer.update("ada", seconds={"sft": 40.0, "hpo": 60.0, "GenerateClips": 25.0}, attempts={"sft": 1.0, "hpo": 2.0})
    writer.update("bo", owner="a", state=ledger.RUNNING, stage="hpo", done=50, total=100, arrived=at, began=NOW - 300)
    writer.update("bo", seconds={"sft": 30.0}, attempts={"sft": 1.0})
    writer.update("cy", owner="b", arrived=NOW - 600)
    writer.update(
        "di", owner="b", state=ledger.FAILED, stage="sft", problem="out of luck", action="toss again", ended=NOW
    )
    writer.update("di", attempts={"sft": 4.0}, failed_clips=2, arrived=at)
    writer.close()
    write_lease(run)
    return run


def test_failures_are_counted_by_reason_and_shown_in_pages(run: Run) -> None:
    writer = Ledger(run, 8, every_s=0)
    for number in range(250):
        name = f"p{number:03}"
        writer.update(
            name, owner="c", state=ledger.FAILED, arrived=NOW + number, problem=f"{name} has no face", action="look"
        )
    writer.close()
    current = status.read(run, NOW)

    def rendered(page: int) -> str:
        console = Console(file=io.StringIO(), width=200)
        console.print(status_view.render_failures(current, page))
        return console.file.getvalue()  # type: ignore[attr-defined]

    first = rendered(1)
    last = rendered(3)
    lines = first.splitlines()
    assert [line.split() for line in lines[1:3]] == [["250", "…", "has", "no", "face"], ["1", "out", "of", "luck"]]
    assert len([line for line in lines if line.startswith("p")]) == 100  # 99 of them, and the line that names the page
    assert "page 1 of 3" in lines[-1]
    assert ("p248" in first, "p248" in last, "p000" in last) == (False, True, False)
    assert rendered(9) == last


def test_counts_progress_cost_and_failures(run: Run) -> None:
    current = status.read(run, NOW)
    assert (current.driver.state, current.driver.host, current.driver.fence) == ("running", socket.gethostname(), 7)
    assert "last heartbeat 3 s ago" in str(current.driver)
    assert current.states == {"done": 1, "running": 1, "waiting": 1, "failed": 1}
    assert {t.owner: dict(t.states) for t in current.tenants} == {
        "a": {"done": 1, "running": 1},
        "b": {"waiting": 1, "failed": 1},
    }
    assert current.stages == {"hpo": 1}
    assert {t.owner: t.oldest_wait_s for t in current.tenants} == {"a": None, "b": 600.0}
    assert current.seconds == {"sft": 70.0, "hpo": 60.0, "GenerateClips": 25.0}
    assert current.attempts == 8
    assert [(r.identity_id, r.problem, r.action) for r in current.failed] == [("di", "out of luck", "toss again")]


def test_time_left_is_extrapolated_from_the_current_drivers_rate(run: Run) -> None:
    # In 1000 s: ada and di ended, bo is at 6.5 of 10 stages. Left are cy, and 3.5 stages of bo.
    part = 6.5 / 10
    assert status.read(run, NOW).left_s == pytest.approx((2 - part) * 1000 / (2 + part))
    write_lease(run, began_s=50)  # a driver that just started has no rate yet
    assert status.read(run, NOW).left_s is None
    write_lease(run, began_s=90)  # earlier drivers' work does not count: only di ended in these 90 s
    assert status.read(run, NOW).left_s == pytest.approx((2 - part) * 90 / 1)


@pytest.mark.parametrize(
    ("lease", "state", "message"),
    [
        ({"heard_s": 61.0}, "lost", "run the same command again to resume"),
        ({"state": "released", "heard_s": 10.0}, "stopped", "stopped 10 s ago; run the same command again to resume"),
    ],
)
def test_a_lost_or_stopped_driver_leaves_identities_interrupted(
    run: Run, lease: dict[str, object], state: str, message: str
) -> None:
    write_lease(run, **lease)  # type: ignore[arg-type]
    current = status.read(run, NOW)
    assert current.driver.state == state
    assert message in str(current.driver)
    assert current.states["running"] == 0
    assert current.states["interrupted"] == 1
    assert current.left_s is None


def test_a_driver_whose_process_is_gone_is_lost_at_once(run: Run) -> None:
    location = run.path("driver", "lease-00000007.json")
    child = os.posix_spawn("/bin/true", ["true"], {})
    os.waitpid(child, 0)
    storage.write_json(location, {**storage.read_json(location), **lease._processes(), "pid": child})
    assert status.read(run, NOW).driver.state == "lost"


def test_a_released_run_without_open_work_has_ended(run: Run) -> None:
    writer = Ledger(run, 7, every_s=0)
    for name in ("bo", "cy"):
        writer.update(name, state=ledger.CANCELLED, ended=NOW)
    writer.close()
    write_lease(run, state="released", heard_s=5)
    assert status.read(run, NOW).driver.state == "ended"


def test_a_missing_run_is_an_error_and_an_empty_run_is_not(tmp_path: Path) -> None:
    with pytest.raises(StorageError, match=r"holds no run.*give the --out"):
        status.read(Run(str(tmp_path)))
    storage.write_json(str(tmp_path / "run.json"), {})
    current = status.read(Run(str(tmp_path)))
    assert (str(current.driver), current.records, current.left_s) == ("never started", [], None)


def test_json_is_complete_and_stable(run: Run) -> None:
    data = json.loads(json.dumps(status.to_json(status.read(run, NOW))))
    assert list(data) == [
        "format",
        "run",
        "at",
        "driver",
        "states",
        "stages",
        "tenants",
        "device_seconds",
        "device_seconds_total",
        "planned_person",
        "left_s",
        "attempts",
        "under_way",
        "failed",
        "stills",
        "verified",
        "verdicts",
    ]
    assert data["format"] == 1
    assert data["driver"] == {
        "state": "running",
        "host": socket.gethostname(),
        "pid": os.getpid(),
        "start": 7,
        "began": NOW - 1000,
        "heard_s": 3.0,
        "submission": "s-1",
    }
    assert data["states"] == {"waiting": 1, "running": 1, "interrupted": 0, "done": 1, "failed": 1, "cancelled": 0}
    assert list(data["stages"]) == list(ledger.STAGES)
    assert data["device_seconds_total"] == 155.0
    assert data["under_way"] == [
        {"identity": "bo", "owner": "a", "stage": "hpo", "done": 50.0, "total": 100.0, "began": NOW - 300}
    ]
    (failed,) = data["failed"]
    assert failed == {
        "identity": "di",
        "owner": "b",
        "stage": "sft",
        "problem": "out of luck",
        "action": "toss again",
        "attempts": {"sft": 4.0},
        "failed_clips": 2,
        "ended": NOW,
    }
    (_, b) = data["tenants"]
    assert (b["owner"], b["states"]["waiting"], b["oldest_wait_s"], b["device_seconds"]) == ("b", 1, 600.0, {})


def test_the_stills_of_a_running_person_are_shown(run: Run) -> None:
    image = stills.image_uri("bo", 40, 1)
    stills.store(run, "bo", StillSet(20, [Still("a person", "x", None)]))
    stills.store(run, "bo", StillSet(40, [Still("a person", image, 0.25), Still("a person", "y", None)]))
    stills.store(run, "bo", StillSet(60, error="no decoder"))
    current = status.read(run, NOW)
    assert "no face at step 20, 0.25 at step 40, no stills at step 60" in rendered(current)
    _, scored, failed = status.to_json(current)["stills"]
    assert (scored["identity"], scored["likeness"], scored["stills"][0]["uri"]) == ("bo", 0.25, image)
    assert failed["error"] == "no decoder"
    Path(run.path(stills.folder_uri("bo"), "scores.json")).write_text("[1]")
    assert status.read(run, NOW).stills == {}


def rendered(current: status.Status, width: int = 160) -> str:
    console = Console(file=io.StringIO(), width=width)
    console.print(status_view.render(current))
    return console.file.getvalue()  # type: ignore[attr-defined,no-any-return]


def test_the_view_shows_the_driver_progress_cost_and_failures(run: Run) -> None:
    text = rendered(status.read(run, NOW))
    for part in (
        "running on",
        "2 of 4 identities",
        "left about",
        "hpo",
        "50 of 100",
        "5 min",
        "out of luck",
        "toss again",
    ):
        assert part in text
    (row,) = [line.split() for line in text.splitlines() if line.startswith("b ")]
    assert row == ["b", "1", "0", "0", "1", "10", "min", "0"], "a state without identities has no column"
    (row,) = [line.split() for line in text.splitlines() if line.startswith("sft ")]
    assert row == ["sft", "70", "45%"]
    assert "generate clips" in text
    write_lease(run, heard_s=100)
    text = rendered(status.read(run, NOW))
    assert "lost:" in text
    assert "left -" in text
    assert "interrupted" in text


def test_names_of_tenants_can_be_read_on_80_columns(run: Run) -> None:
    writer = Ledger(run, 8, every_s=0)
    names = [f"marketing-{number}" for number in range(20)]
    for name in names:
        for state in ledger.STATES:
            writer.update(f"{name}-{state}", owner=name, state=state, arrived=NOW - 12_000, seconds={"sft": 123_456.0})
    writer.close()
    write_lease(run, state="released")
    lines = rendered(status.read(run, NOW), width=80).splitlines()
    shown = [line.split()[0] for line in lines if line.startswith("marketing-") and line.endswith("  3 h    617280")]
    assert sorted(shown) == sorted(names)
    assert f"more: magicid status {run.location} --failed" in "".join(lines), "the command is not broken up"


def test_measured_gpu_hours_are_shown_next_to_the_estimate(run: Run) -> None:
    assert status.to_json(status.read(run, NOW))["planned_person"] is None
    storage.write_bytes(run.path("recipe.toml"), recipe.load("hunyuan-480p").to_toml().encode())
    current = status.read(run, NOW)
    planned = status.to_json(current)["planned_person"]
    assert list(planned) == ["sft", "hpo", "GenerateClips"]
    rows = [line.split() for line in rendered(current).splitlines() if line.startswith("hpo ")]
    assert [f"{planned['hpo'] / 3600:.2f}", "0.02"] in [row[1:] for row in rows]  # ada: 60 s


def test_markup_in_a_reason_is_text(run: Run) -> None:
    writer = Ledger(run, 7, every_s=0)
    writer.update("di", problem="[bold]x[/nope]")
    writer.close()
    assert "[bold]x[/nope]" in rendered(status.read(run, NOW))


def test_control_characters_in_the_tables_are_escaped(run: Run) -> None:
    writer = Ledger(run, 7, every_s=0)
    writer.update("di", owner="b\u202e", problem="\x1b[2J", action="a\nb")
    writer.close()
    text = rendered(status.read(run, NOW))
    assert all(escaped in text for escaped in (r"b\u202e", r"\x1b[2J", r"a\nb"))
    assert all(line.isprintable() for line in text.splitlines())


def test_durations() -> None:
    formatted = [status.duration(s) for s in (0.4, 119, 120, 7199, 7200, 12_000, 48 * 3600, 100 * 3600)]
    assert formatted == ["0 s", "119 s", "2 min", "2 h 0 min", "2 h 0 min", "3 h 20 min", "2 d 0 h", "4 d 4 h"]
