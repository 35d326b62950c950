"""Tests for permission checks, which combine manifests, the consent record and deletions.

`permission.note` records the consent cells of manifest rows in a run. A `Watch` caches the denials, and the number
passed to its `now` and `of` is the greatest acceptable age in seconds.
"""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from magicid import adapters, storage
from magicid.adapters import refusals
from magicid.errors import AdapterError, IdentityError, StorageError
from magicid.evaluation import resumable
from magicid.evaluation.report import reading
from magicid.evaluation.user_study import build as study
from magicid.people.manifests import ManifestRow
from magicid.people.privacy import consent, permission
from magicid.recipe import Evaluation, Identities
from magicid.runs.tombstones import id_hash
from tests.evaluation.report.fake_run import fill

LIMITS = Identities()


def rows(**consents: str) -> list[ManifestRow]:
    return [ManifestRow(name, ["1.png"], consent=text) for name, text in consents.items()]


def test_a_storage_outage_does_not_grant_permission(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = str(tmp_path)
    permission.note(run, rows(ada="no"), LIMITS)

    def unavailable(location: str) -> None:
        raise StorageError(f"cannot read {location}: 503", "wait")

    for call in ("list_folder", "read_bytes"):
        with monkeypatch.context() as patched:
            patched.setattr(storage, call, unavailable)
            with pytest.raises(StorageError, match="503"):
                permission.check(run, "ada")


def test_watch_caches_and_reads_only_new_events(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = str(tmp_path)
    clock = SimpleNamespace(now=0.0)
    permission.note(run, rows(ada="no"), LIMITS)
    watch = permission.Watch(run, lambda: clock.now)
    assert watch.now(2).denial_reason("ada") == "no"
    consent.grant(run, "ada", "form-2")
    assert watch.now(2).denial_reason("ada") == "no"
    clock.now = 2
    assert watch.now(2).denial_reason("ada") is None
    monkeypatch.setattr(storage, "read_bytes", None)  # Without new events, no file may be read.
    clock.now = 4
    assert watch.now(2).denial_reason("ada") is None


def publish(run: str, name: str, reference: str = "form-1") -> adapters.AdapterRef:
    manifest = adapters.AdapterManifest("b" * 64, "c" * 64, rank=1, alpha=1, owner="studio", consent=reference)
    return adapters.publish(run, name, name.encode(), manifest)


def test_adapters_of_denied_people_are_listed_and_rejected(tmp_path: Path) -> None:
    run = str(tmp_path)
    ada, bo, cy, eve = (publish(run, name) for name in ("ada", "bo", "cy", "eve"))
    permission.note(run, rows(ada="withdrawn"), LIMITS)
    storage.write_json(f"{run}/erased/{id_hash('bo')}.json", {})  # as if a backup had restored the adapter
    assert refusals.denied_identities(run) == {"ada": "withdrawn", "bo": permission.DELETED}
    for ref in (ada, bo):
        with pytest.raises(IdentityError):
            refusals.check(ref.location)
        with pytest.raises(AdapterError, match=f"{ref.identity_id} (has not consented|was deleted)"):
            adapters.check_import_allowed(run, ref.identity_id.upper(), "studio", "form-9")
    for ref in (cy, eve):
        refusals.check(ref.location)


def test_references_from_earlier_versions_are_reported_but_served_unless_they_say_no() -> None:
    permissions = permission.Refusals("run")
    for text, served in (("form of ada", True), ("I do not agree", False), ("nein", False), ("", True)):
        assert permissions.may_be_served("ada", text) == served, text
    assert permissions.denial_reason("ada", "form of ada") == "form of ada"


def test_clips_of_people_who_have_not_consented_are_not_measured(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ("ada", "BO", "ada+bo", "cy"):
        storage.write_bytes(tmp_path / "clips" / name / "a person nods.mp4", b"")
    (tmp_path / "people.csv").write_text("id,photos,consent\nada,1.png,no\nbo,2.png,form-2\ncy,,form-3\n")
    measured_ids = []
    monkeypatch.setattr(
        "magicid.evaluation.folder.read_people", lambda found, *_: measured_ids.extend(r.id for r in found)
    )
    settings = SimpleNamespace(identities=LIMITS, evaluation=Evaluation())
    waiting, _ = resumable.prepare(settings, None, f"{tmp_path}/clips", f"{tmp_path}/people.csv", f"{tmp_path}/rows")
    assert (measured_ids, [clip.identity_id for clip in waiting]) == (["bo"], ["BO"])
    stderr = capsys.readouterr().err
    assert "skipped identity ada: ada has not consented" in stderr
    assert "skipped identity cy: people.csv row 3: it has no photos" in stderr


def test_changing_the_case_of_an_id_does_not_create_a_person() -> None:
    assert [row.id for row in permission.rows_as_known(rows(ADA="", Bo=""), {"ada": 1, "cy": 2})] == ["ada", "Bo"]


def test_an_id_once_read_as_7_stays_the_same_person_as_0007() -> None:
    def resolved_ids(*manifest_ids: str) -> list[str]:
        manifest_rows = rows(**dict.fromkeys(manifest_ids, ""))
        return [row.id for row in permission.rows_as_known(manifest_rows, ["7", "010"], {id_hash("8")})]

    assert resolved_ids("0007", "008", "009", "010", "0") == ["7", "8", "009", "010", "0"], (
        "a deleted person stays deleted"
    )
    assert resolved_ids("0007", "7") == ["0007", "7"], "two people"


def test_a_withdrawn_person_is_omitted_from_reports_and_studies(tmp_path: Path) -> None:
    run = fill(str(tmp_path), ("ada", "bruno"), takes=1)
    permission.note(run.location, rows(Ada="withdrawn"), LIMITS)
    assert [person.identity.identity_id for person in reading.read(run, 9).people] == ["bruno"]
    assert {found.identity_id for found in study.comparisons(run.location, ["base", "hpo"])} == {"bruno"}


def test_a_watch_rereads_one_person_only_when_its_result_is_old(tmp_path: Path) -> None:
    run = str(tmp_path)
    watch = permission.Watch(run, lambda: 0.0)
    assert watch.of("ada", 2).denial_reason("ada") is None
    permission.note(run, rows(ada="no", bo="no"), LIMITS)
    assert watch.of("ada", 2).denial_reason("ada") is None
    assert watch.of("ada", 0).withdrawn == {"ada": "no"}
    watch.of("bo", 0)
    assert list(watch._people) == ["bo"], "stale results are dropped"
