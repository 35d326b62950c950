"""`magicid migrate --recipe` trains everyone again, and clients notice only the other videos."""

from __future__ import annotations

import shutil
from dataclasses import MISSING, asdict, fields, replace
from pathlib import Path
from unittest.mock import ANY

import pytest

from magicid import adapters, storage
from magicid.adapters.versions import PUSHED_NAME
from magicid.errors import IdentityError
from magicid.operations.deletion import sweep
from magicid.people.manifests import ManifestRow, read_manifest
from magicid.people.privacy import permission, taken_down
from magicid.runs import ledger
from magicid.runs.directory import Run, identity_uri
from magicid.schema import Identity
from magicid.videos._delivery import records
from serve.schema import ScaledTarget, Source
from serve.tables import jobs
from tests.ray_jobs import instant
from tests.serve.backup.site import magicid
from tests.serve.endpoint import publish
from tests.serve.enrolment_bench import CONSENT, ok
from tests.serve.run_migration.deployment import SUCCESSOR


def test_a_successor_keeps_people_names_and_queued_videos_but_no_approvals(site):
    for name in ("chidi", site.enrolled):
        magicid("adapters", "approve", site.old, name)
    magicid("adapters", "approval", site.old, "--require")
    magicid("identities", "withdraw", "dana", "--run", site.old)
    adapters.set_alias(
        site.old, "chidi", "prod", adapters.served_version(site.old, "chidi").version, verify_weights=False
    )
    output = site.migrate(*SUCCESSOR, "--dry-run")
    assert f"2 not trained yet: chidi, {site.enrolled}" in output
    assert "GPU-hours (estimated)" in output
    assert not Path(site.new).exists()

    assert "1 denied: dana" in site.migrate(*SUCCESSOR)
    assert sorted(site.train(site.new)) == ["chidi", site.enrolled]
    queued = ok(site.request_video("chidi"))["id"]
    assert f"2 not approved: chidi, {site.enrolled}" in site.switch(code=1)
    for name in ("chidi", site.enrolled):
        magicid("adapters", "approve", site.new, name)
    site.switch()

    job = site.endpoint.claim()
    assert (job.id, job.request.prompt, job.request.steps) == (queued, "a person nods", 3)
    assert job.target.location == adapters.served_version(site.new, "chidi").location
    for name in ("42", "chidi", "chidi@prod"):
        ok(site.request_video(name))
    assert not site.request_video("dana").is_success
    assert ok(site.a.delete("/v1/identities/dana"))["status"] == "complete"  # Only the old run holds her.
    assert site.traces("dana") == []


def test_tenants_pay_only_for_their_own_trainings_in_both_directions(site):
    def seconds():
        return ledger.read(site.run)[site.enrolled].device_seconds

    site.migrate(*SUCCESSOR)
    site.train(site.new, at={f"{site.enrolled}/sft": lambda accounts, name: accounts.ledger.add_seconds(name, sft=500)})
    ok(site.a.post("/v1/identities/42/train"))
    charged = site.charged()
    site.switch()
    site.reconcile(after_s=60)
    assert (site.get()["status"], site.charged()) == ("queued", charged)

    free_s = seconds()
    assert site.train(site.new) == [site.enrolled]
    assert site.get()["status"] == "ready"
    assert site.charged() - charged == pytest.approx(seconds() - free_s, abs=0.01)
    assert site.charged() > charged

    charged = site.charged()
    assert f"1 not trained yet: {site.enrolled}" in site.migrate(back=True)
    assert site.train(site.old) == [site.enrolled]
    site.switch(back=True)
    site.reconcile(after_s=60)
    assert (site.get()["status"], site.charged()) == ("ready", charged)


def test_a_repeat_adds_new_people_and_retries_failed_ones(site):
    site.migrate(*SUCCESSOR)
    site.train(site.new, rejected_photos=IdentityError("no face", "replace it"))
    later = site.enrol(site.a, "43")
    site.train(site.old)
    assert "the last training failed: no face" in site.migrate()
    assert set(site.train(site.new)) == {"chidi", "dana", site.enrolled, later}
    assert "4 ready" in site.migrate()
    assert site.train(site.new) == []


def test_people_who_cannot_move_are_named_and_stop_the_switch(site):
    publish(site.old, "imported", "team-a")
    for number in range(3):
        ok(site.a.delete(f"/v1/identities/42/photos/{number}.jpg"))
    site.migrate(*SUCCESSOR, "--identities.require_consent=true")
    queued = ok(site.request_video("imported"))["id"]

    output = site.switch(code=1)
    assert "cannot move: imported (the adapter was imported" in output
    assert f"cannot move: {site.enrolled} (0 photos are left" in output
    assert "cannot move: chidi (chidi has no consent reference" in output
    assert queued in output
    site.switch("--allow-missing")
    assert site.get()["status"] == "failed"
    site.switch(back=True)
    assert site.get()["status"] == "ready"
    ok(site.request_video("chidi"))


@pytest.mark.parametrize("was_trained", [False, True])
def test_a_person_whose_versions_were_deleted_does_not_return_unnoticed(site, was_trained):
    if was_trained:
        site.prepare_successor()
    magicid("adapters", "delete", site.old, "dana", "--yes")
    site.prepare_successor()
    assert ": dana (" in site.switch()
    assert site.request_video("dana").is_success == was_trained


@pytest.mark.parametrize("lost", ["identities/dana", "identities/dana/photo-1.png", "sent"])
def test_the_successor_keeps_the_photos_that_the_old_run_has_lost(site, lost):
    sha256 = storage.sha256_bytes(b"full size")
    storage.write_bytes(site.run.path(f"sent/dana/{sha256[:12]}-1.jpg"), b"full size")
    site.run.write(identity_uri("dana"), [replace(site.run.identity("dana"), originals=[sha256])], Identity)
    site.migrate(*SUCCESSOR)
    storage.remove(site.run.path(lost))
    site.migrate()
    assert [photo.read_bytes() for photo in Path(site.new, "migrated/dana").iterdir()] == [b"full size"]
    magicid("identities", "withdraw", "dana", "--run", site.old)
    assert "1 were removed" in site.migrate()
    assert not list(Path(site.new).glob("migrated/dana/*"))


def test_the_successor_accepts_a_teams_unchanged_manifest(site):
    def write_manifest(*names, **columns):
        rows = [instant.person(name, "team-a", photos=[f"{name}.png"], **columns) for name in names]
        return instant.manifest(site.folder, rows)

    def start(manifest):
        return instant.start(manifest, Path(site.new), Run(site.new).recipe())

    for name in ("eve", "fay", "gil"):
        (site.folder / f"{name}.png").write_text(f"the original of {name}")
    site.train(site.old, write_manifest("eve", "fay"))
    site.prepare_successor()
    site.switch()
    (site.folder / "fay.png").write_text("another photo")
    outcome = start(write_manifest("eve", "fay", "gil"))
    assert ([row.name for row in outcome.rejected], outcome.published) == (["fay"], ["gil"])

    assert "eve/sft" in start(write_manifest("eve", training_revision=2)).trained  # It restarts from the original.
    assert Run(site.new).identity("eve").originals == [storage.sha256_bytes(b"the original of eve")]


def test_blocks_and_outside_copies_outlive_the_old_run(site):
    ok(site.root.put(f"/v1/identities/{site.enrolled}/block"))
    storage.write_json(f"{adapters.served_version(site.old, 'dana').location}/{PUSHED_NAME}", ["/hub/dana"])
    site.prepare_successor()
    records.add(site.old, "dana", "/delivered", "batch")
    site.switch()
    shutil.rmtree(site.old)
    site.migrate("--confirm-gone")

    assert permission.read(site.new).is_blocked(site.enrolled)
    ok(site.a.post("/v1/identities", json={"id": "again", **CONSENT}))
    assert site.a.put("/v1/identities/again/photos/0.jpg", content="photo 0").status_code == 403
    assert sweep.pushed_to(site.new, "dana") == ["/hub/dana"]
    assert records.destinations_of(site.new, "dana") == ["/delivered"]
    assert ok(site.a.delete("/v1/identities/chidi"))["status"] == "complete"


@pytest.mark.parametrize("after_switch", [False, True])
def test_a_take_down_covers_the_other_runs_copy_of_another_size(site, after_switch):
    site.prepare_successor()
    if after_switch:
        site.switch()
    ok(site.a.delete("/v1/identities/chidi/photos/photo-1.png"))
    if after_switch:
        site.switch(back=True)
    for run in (site.old, site.new):
        assert taken_down.load_identity(run, "chidi").photos == []
        assert taken_down.load_identity(run, "dana").photos != []


def fields_at_their_default(row):
    """Return the names of the fields whose loss a comparison of this row would not show."""
    defaults = {
        each.name: each.default if each.default_factory is MISSING else each.default_factory() for each in fields(row)
    }
    return {name for name, default in defaults.items() if getattr(row, name) == default}


@pytest.mark.slow
def test_a_successor_trains_each_person_from_their_whole_row_without_the_photos_that_were_taken_down(site):
    originals = [storage.sha256_bytes(f"original {number}".encode()) for number in (1, 2, 3)]
    uploaded = f"{originals[0][:12]}-1.jpg"  # The run has only smaller copies of the other two photos.
    photos = [f"identities/dana/photo-{number}.png" for number in (1, 2, 3)]
    masks = [f"identities/dana/mask-{number}.png" for number in (1, 2, 3)]
    for uri in (*photos, *masks):
        storage.write_bytes(site.run.path(uri), uri.encode())
    storage.write_bytes(site.run.path("sent/dana", uploaded), b"original 1")
    columns = {"owner": "team-a", "class_word": "woman", "consent": "form-9", "priority": 3}
    columns["overrides"] = {"hpo.beta": "300"}
    files = {"photos": photos, "masks": masks, "originals": originals, "captions": ["at sea", "in snow", "at night"]}
    site.run.write(identity_uri("dana"), [replace(site.run.identity("dana"), **columns, **files)], Identity)
    enrolled = replace(site.run.identity(site.enrolled), overrides={"hpo.seed": "4"})
    site.run.write(identity_uri(site.enrolled), [enrolled], Identity)
    ok(site.a.delete("/v1/identities/dana/photos/photo-2.png"))
    site.prepare_successor()

    copied = f"{storage.sha256_bytes(photos[2].encode())[:12]}-photo"
    folder = Path(site.new, "migrated/dana")
    assert {file.name: file.read_text() for file in folder.iterdir()} == {
        uploaded: "original 1",
        f"{copied}.png": photos[2],
        f"{copied}-masklabel.png": masks[2],
    }
    expected = ManifestRow(
        "dana",
        photos=[str(folder / uploaded), str(folder / f"{copied}.png")],
        captions=["at sea", "at night"],
        consent_status="granted",
        **columns,
    )
    assert fields_at_their_default(expected) == {"deadline", "training_revision"}  # They belong to the old training.
    assert [row for row in read_manifest(f"{site.new}/migrated.jsonl")[0] if row.id == "dana"] == [expected]
    assert Run(site.new).identity("dana").originals[0] == originals[0]

    moved = Run(site.new).identity(site.enrolled)  # An enrolled person's row reaches the job through its queue.
    assert moved == replace(enrolled, overrides={"sft.auto_caption": "true", "hpo.seed": "4"}, row_sha256=ANY)


def test_a_queued_video_keeps_its_whole_row_and_gets_the_successors_adapters(site):
    site.prepare_successor()
    body = {"prompt": "two people nod", "user": "user-7", "metadata": {"order": "12"}}
    lora = [{"name": "chidi", "scale": 0.7}, {"name": "dana", "scale": 1.2}]
    video_id = ok(site.a.post("/v1/videos", json={**body, "lora": lora}))["id"]
    defaults = site.endpoint.jobs.get(video_id, None).request
    request = replace(
        defaults,
        frames=defaults.frames - 4,
        width=3 * defaults.width,
        fps=defaults.fps + 1,
        steps=defaults.steps + 5,
        guidance_scale=defaults.guidance_scale + 1,
        seed=77,
        negative_prompt="blurred",
        people=2,
        strangers=(1,),
        candidates=2,
        require_verified=True,
        steering=0.5,
    )
    assert fields_at_their_default(request) == {"quality", "source"}  # This recipe supports neither.
    with site.endpoint.database.session() as connection:
        connection.execute(jobs.update().values(request=asdict(request), attempt=2, takes=3, webhook_url="http://app"))
    before = site.endpoint.jobs.get(video_id, None)
    site.switch()

    def in_successor(target):
        adapter = adapters.served_version(site.new, target.identity_id)
        assert adapter.location != target.location
        model = f"face-world:{target.identity_id}@{adapter.version}"
        return replace(target, model=model, version=adapter.version, location=adapter.location)

    second = ScaledTarget(in_successor(before.further[0].target), 1.2)
    expected = replace(before, target=in_successor(before.target), further=(second,))
    assert site.endpoint.jobs.get(video_id, None) == expected


def test_a_cascade_deletes_the_videos_that_animated_the_old_runs_copy(site):
    video = site.endpoint.jobs.get(site.video("chidi"), None)
    ((uri, sha256),) = taken_down.copy_hashes(site.old, site.run.identity("chidi")).items()
    request = replace(video.request, source=Source("photo", "photo-1.png", uri, sha256))
    with site.endpoint.database.session() as connection:
        connection.execute(jobs.update().values(request=asdict(request)))
    site.prepare_successor()
    site.switch()
    assert ok(site.a.delete("/v1/identities/chidi/photos/photo-1.png?cascade=true"))["deleted_videos"] == [video.id]
