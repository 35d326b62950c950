"""`magicid migrate` without a recipe, and the guards against the use of a wrong run."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from magicid import adapters, api, storage
from magicid.errors import MagicIDError
from magicid.people.privacy import permission
from magicid.runs import layout, ledger
from magicid.runs.directory import Run
from serve import parts
from serve.nodes.checks import NodeChecks
from tests.runs.declared import read_files
from tests.serve.backup.site import magicid
from tests.serve.enrolment_bench import ok


def lasting_files(run):
    local = ("driver/", "lock/", "ledger/", "migration")
    return {name: data for name, data in read_files(run).items() if not name.startswith(local)}


def test_a_move_keeps_every_file_and_can_be_reversed(site):
    Path(site.old, "notes.txt").write_text("a user's file")
    before = read_files(site.old)
    assert "would be copied" in site.migrate("--dry-run")
    assert read_files(site.old) == before
    assert not Path(site.new).exists()

    site.migrate()
    assert "\n0 files" in site.migrate()
    magicid("adapters", "reject", site.old, "dana", "--reason", "blurred")
    verdict = ok(site.a.get("/v1/models/face-world:chidi/verdict"))
    video = site.video("chidi")
    charged = site.charged()
    assert "another process is using the database" in site.migrate("--switch", code=2)
    site.switch()

    assert lasting_files(site.new) == lasting_files(site.old)
    assert ledger.read(Run(site.new)) == ledger.read(Run(site.old))
    assert layout.undeclared(read_files(site.new)) == ["notes.txt"]
    assert ok(site.a.get("/v1/models/face-world:chidi/verdict")) == verdict
    assert site.a.get(f"/v1/videos/{video}/content").status_code == 200
    assert site.request_video("dana").json()["error"]["code"] == "not_approved"

    Path(site.new, "notes.txt").unlink()
    later = site.enrol(site.a, "43")
    assert site.train(site.new) == [later]
    adapters.delete(site.new, "chidi")
    assert "is the active run" in site.migrate()  # A late repeat overwrites nothing.
    site.switch(back=True)
    site.reconcile(after_s=60)
    ok(site.request_video(later))
    assert site.request_video("chidi").status_code == 404
    assert site.charged() == pytest.approx(charged + ledger.read(site.run)[later].device_seconds, abs=0.01)


def test_a_wrong_copy_is_reported_and_a_repeat_repairs_damage(site, monkeypatch):
    write = storage.files.write_bytes
    with monkeypatch.context() as patch:
        patch.setattr(
            storage.files, "write_bytes", lambda file, data, **_: write(file, data[::-1] if ".png" in file else data)
        )
        assert "differs from its original" in site.migrate(code=2)
    site.migrate()
    Path(adapters.served_version(site.new, "dana").weights).write_bytes(b"damaged")
    assert "\n1 files" in site.migrate()
    assert lasting_files(site.new) == lasting_files(site.old)


def test_wrong_arguments_change_nothing(site, tmp_path):
    before = read_files(site.old)
    for arguments, message in [
        ((site.old, f"{site.old}/inside"), "not separate folders"),
        ((site.old, tmp_path / "data"), "did not write"),
        ((tmp_path / "missing", site.new), "not a run directory"),
        ((site.old, site.new, f"data={tmp_path}/other"), "add the server's data=FOLDER"),
        ((site.old, site.new, "--swich"), "there is no option --swich"),
        ((site.old, "data=x"), "a run is missing"),
    ]:
        assert message in magicid("migrate", *arguments, code=2)
    assert read_files(site.old) == before
    assert not Path(site.new).exists()


def test_an_unrelated_or_inactive_run_is_refused(site, tmp_path):
    site.migrate()
    for run in (str(tmp_path / "unrelated"), site.new):
        settings = site.endpoint.settings.model_copy(update={"adapters": run})
        with pytest.raises(MagicIDError, match="magicid migrate"):
            NodeChecks(settings, "node").check_served_run()
        with pytest.raises(MagicIDError, match="magicid migrate"):
            parts.check(settings)
    parts.check(site.endpoint.settings)
    with pytest.raises(MagicIDError, match="not the active run"):
        site.train(site.new)
    assert "not the active run" in magicid("adapters", "reject", site.new, "dana", "--reason", "blurred", code=2)
    with pytest.raises(MagicIDError, match="not the active run"):
        adapters.resolve_usable_version(site.new, "dana")
    with pytest.raises(MagicIDError, match="not the active run"):
        api.generate_batch(site.new, tmp_path / "videos", requests=tmp_path / "videos.csv", dry_run=True)


def test_the_old_run_does_not_stay_in_use_unnoticed(site, runs):
    assert "warning no database is used" in magicid("migrate", *runs, "--switch")
    site.switch()
    assert site.new in magicid("backup", site.folder / "backup", *site.settings, code=2)


def test_a_replaced_or_deleted_upload_does_not_stop_a_move(site):
    site.migrate()
    ok(site.a.put("/v1/identities/42/photos/0.jpg", content="photo 7"))
    ok(site.a.delete("/v1/identities/42/photos/1.jpg"))
    site.switch()
    assert lasting_files(site.new) == lasting_files(site.old)


def test_a_restore_to_another_place_takes_the_old_runs_denials_and_changes_no_other_run(site, tmp_path):
    site.migrate()
    site.back_up()
    magicid("identities", "withdraw", "chidi", "--run", site.old)
    magicid("identities", "delete", "dana", "--run", site.old, "--yes")
    elsewhere = str(tmp_path / "elsewhere")
    site.settings[0] = f"adapters={elsewhere}"
    assert "--confirm-copy" in site.restore()
    site.serve(elsewhere)

    assert site.request_video("chidi").status_code == 403
    assert not list(Path(elsewhere).rglob("dana*"))
    for copy in (elsewhere, shutil.copytree(site.old, tmp_path / "copy")):
        assert "--confirm-copy" in magicid("identities", "withdraw", site.enrolled, "--run", copy, code=1)
        magicid("migrate", site.old, copy, "--confirm-copy")
        magicid("identities", "withdraw", site.enrolled, "--run", copy)
        permission.check(site.new, site.enrolled)


def test_a_lost_run_is_restored_with_its_links_and_the_other_runs_denials(site):
    site.migrate()
    site.back_up()
    magicid("identities", "withdraw", "chidi", "--run", site.old)
    site.lose("run")
    site.restore()
    assert site.request_video("chidi").status_code == 403
    assert ok(site.a.delete("/v1/identities/dana"))["status"] == "complete"
    assert site.traces("dana") == []
