"""The `magicid admin` commands change the database that the server uses."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from typer.testing import CliRunner

from serve import admin
from serve.admin import app
from serve.parts import open_database, open_jobs, open_tenants
from serve.records.tenants import Tenant
from serve.settings import ServeSettings
from serve.tables import audit
from tests.serve.job_records import claim, make_job


@pytest.fixture(autouse=True)
def without_key_cache_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """No API process runs here, so `remove` need not wait for its key cache to expire."""
    monkeypatch.setattr(admin, "KEY_CACHE_S", 0)


def test_a_tenant_is_added_used_granted_and_removed(tmp_path: Path) -> None:
    setting = f"data={tmp_path}"
    run = CliRunner().invoke
    added = run(app, ["add", "team-a", setting, "--weight", "2", "--max-open", "7"])
    assert added.exit_code == 0, added.output
    key = added.stdout.strip()

    def authenticate() -> Tenant | None:  # Authenticates with an empty key cache.
        return open_tenants(ServeSettings(data=str(tmp_path))).authenticate(key)

    tenant = authenticate()
    assert tenant is not None
    assert (tenant.name, tenant.weight, tenant.max_open, tenant.admin) == ("team-a", 2.0, 7, False)

    assert run(app, ["grant", "team-a", "bruno", setting]).exit_code == 0
    granted = authenticate()
    assert granted is not None
    assert granted.grants == {"bruno"}
    listed = run(app, ["tenants", setting]).output
    assert "team-a" in listed
    assert "bruno" in listed
    assert key not in listed
    same = f"database=sqlite:///{tmp_path}/records.sqlite?timeout=60"
    assert run(app, ["tenants", same]).output == listed

    assert run(app, ["revoke", "team-a", "bruno", setting]).exit_code == 0
    assert run(app, ["remove", "team-a", setting]).exit_code == 0
    assert authenticate() is None
    audit_output = run(app, ["audit", setting, "--subject", "team-a"]).output.splitlines()
    assert [line.split()[1] for line in audit_output] == [
        "tenant.add",
        "tenant.grant",
        "tenant.revoke",
        "tenant.remove",
    ]
    assert key not in "".join(audit_output)


def test_rotate_prints_only_the_new_key_and_keeps_the_tenants_settings(tmp_path: Path) -> None:
    setting = f"data={tmp_path}"
    run = CliRunner().invoke
    old = run(app, ["add", "team-a", setting, "--weight", "2"]).stdout.strip()
    assert run(app, ["set", "team-a", setting, "--max-open", "7", "--gpu-seconds-per-month", "inf"]).exit_code == 0
    kept = run(app, ["rotate", "team-a", setting, "--keep", "12h"])
    tenants = open_tenants(ServeSettings(data=str(tmp_path)))
    (tenant,) = tenants.list()
    assert (tenant.weight, tenant.max_open) == (2.0, 7)
    assert [tenants.authenticate(key) for key in (old, kept.stdout.strip())] == [tenant, tenant]
    assert "works until" in kept.stderr
    ended = run(app, ["rotate", "team-a", setting])
    assert "no longer works" in ended.stderr
    audit_output = run(app, ["audit", setting, "--subject", "team-a"]).output
    assert [line.split()[1] for line in audit_output.splitlines()][1:] == [
        "tenant.set",
        "tenant.rotate",
        "tenant.rotate",
    ]
    assert '{"gpu_seconds_per_month": null, "max_open": 7}' in audit_output
    wrong = run(app, ["rotate", "team-a", setting, "--keep", "a week"])
    assert (wrong.exit_code, wrong.stdout) == (2, "")
    assert "such as 7d" in wrong.stderr


def test_remove_finishes_or_cancels_the_tenants_queue_as_chosen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    setting = f"data={tmp_path}"
    run = CliRunner().invoke
    jobs = open_jobs(ServeSettings(data=str(tmp_path)))

    def left(*arguments: str, **options: Any) -> tuple[int, str]:
        """Remove a tenant with one running and one queued video. Return the exit code and the videos' states."""
        run(app, ["add", "team-a", setting])
        running = make_job(jobs, "team-a")
        waiting = make_job(jobs, "team-a")
        claim(jobs)
        done = run(app, ["remove", "team-a", setting, *arguments], **options)
        videos = [jobs.get(job.id, None) for job in (running, waiting)]
        run(app, ["remove", "team-a", setting, "--queue", "finish"])
        jobs.cleanup.forget([job.id for job in videos])
        return done.exit_code, " ".join(f"{job.status}{' to stop' * job.cancel_requested}" for job in videos)

    assert left("--queue", "finish") == (0, "in_progress queued")
    assert left("--queue", "cancel") == (0, "in_progress to stop failed to stop")
    assert left() == (0, "in_progress queued"), "without a terminal, the removal does not prompt"
    monkeypatch.setattr(admin, "_is_terminal", lambda: True)
    assert left(input="what\ncancel\n") == (0, "in_progress to stop failed to stop")


def test_the_queue_of_a_removed_tenant_can_be_cancelled_later(tmp_path: Path) -> None:
    setting = f"data={tmp_path}"
    run = CliRunner().invoke
    jobs = open_jobs(ServeSettings(data=str(tmp_path)))
    run(app, ["add", "team-a", setting])
    waiting = make_job(jobs, "team-a")
    left = run(app, ["remove", "team-a", setting])
    assert "1 videos of team-a stay queued; `remove team-a --queue cancel` cancels them" in left.stderr
    assert run(app, ["remove", "team-a", setting, "--queue", "cancel"]).exit_code == 0
    assert jobs.get(waiting.id, None).error_code == "cancelled"


def test_reusing_a_removed_tenants_name_prints_a_warning(tmp_path: Path) -> None:
    setting = f"data={tmp_path}"
    run = CliRunner().invoke
    run(app, ["add", "team-a", setting])
    assert run(app, ["remove", "team-a", setting]).output == "", "an empty queue needs no prompt"
    again = run(app, ["add", "team-a", setting])
    assert "there was a tenant 'team-a' before" in again.stderr
    assert again.stdout.startswith("mid_")


def test_a_long_audit_log_is_printed_completely(tmp_path: Path) -> None:
    database = open_database(ServeSettings(data=str(tmp_path)).database_url)
    line = {"at": 1.0, "action": "video.create", "subject": "v", "detail": {}}
    with database.session() as connection:
        connection.execute(sa.insert(audit), [{**line, "tenant": f"t{number}"} for number in range(2001)])
    audit_output = CliRunner().invoke(app, ["audit", f"data={tmp_path}"]).output.splitlines()
    assert [text.split()[4] for text in audit_output] == [f"t{number}" for number in range(2001)]


def test_no_database_is_created_unless_add_names_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for command in (["add", "team-a"], ["tenants"], ["tenants", "data=dta"]):
        refused = CliRunner().invoke(app, command)
        assert (refused.exit_code, refused.stdout) == (2, "")
        assert "run this where `magicid serve` runs" in refused.stderr
    assert list(tmp_path.iterdir()) == []
    added = CliRunner().invoke(app, ["add", "team-a", "data=new"])
    assert "new/records.sqlite is new: start the endpoint with the same settings" in added.stderr
    assert "team-a" in CliRunner().invoke(app, ["tenants", "data=new"]).stdout


def test_usage_errors_exit_with_code_2_and_a_message(tmp_path: Path) -> None:
    open_database(ServeSettings(data=str(tmp_path)).database_url)
    unknown = CliRunner().invoke(app, ["remove", "nobody", f"data={tmp_path}"])
    assert unknown.exit_code == 2
    assert "no tenant 'nobody'" in unknown.output
    wrong = CliRunner().invoke(app, ["tenants", "dta=x"])
    assert wrong.exit_code == 2
    assert "endpoint setting dta" in wrong.output
