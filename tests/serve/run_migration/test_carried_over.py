"""What a switch to a successor does with each queued video, and with each enrolment's status and charges."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from magicid import adapters, recipe, storage
from magicid.errors import RecipeError
from magicid.runs import charges, ledger
from magicid.runs.directory import Run
from serve.run_migration import accounts, queued_videos
from serve.schema import Source
from tests.serve.backup.site import magicid
from tests.serve.enrolment_bench import ok


def test_each_queued_video_is_resolved_or_named_by_itself(site):
    site.prepare_successor()
    people = (site.enrolled, "chidi", "dana")
    denied, moved, stranded = (ok(site.request_video(name))["id"] for name in people)
    plain = ok(site.a.post("/v1/videos", json={"model": "face-world", "prompt": "a person nods"}))["id"]
    magicid("identities", "withdraw", site.enrolled, "--run", site.old)
    manifest = f"{adapters.served_version(site.new, 'dana').location}/{adapters.MANIFEST_NAME}"
    before = {video: site.endpoint.jobs.get(video, None) for video in (denied, moved, stranded, plain)}
    with accounts.open_stores(site.endpoint.settings) as stores:
        for owner in ("another team", "team-z"):
            storage.write_json(manifest, storage.read_json(manifest) | {"owner": owner})
            resolved, problems = queued_videos.resolve(stores, Run(site.new), Run(site.new).recipe())
            assert ({job.id for job in resolved}, list(problems)) == ({moved, plain}, [stranded])
        queued_videos.store(stores.database, resolved)
    after = {video: site.endpoint.jobs.get(video, None) for video in before}
    assert [after[video] == before[video] for video in (denied, stranded)] == [True, True]
    assert (after[plain].target, after[plain].request.steps) == (before[plain].target, 3)
    assert after[moved].target.location.startswith(site.new)


@pytest.mark.parametrize(
    ("kind", "size", "photo", "name", "fits"),
    [
        ("video", "48x48", b"another", "demo", True),
        ("video", "32x32", b"photo", "demo", False),
        ("video", "64x64", b"photo", "demo", False),
        ("photo", "64x64", b"photo", "demo", True),
        ("photo", "48x48", b"another", "demo", False),
        ("photo", "48x48", None, "demo", False),
        ("photo", "48x48", b"photo", "wan-480p", False),
    ],
)
def test_a_successor_starts_only_from_the_same_photo_or_a_video_of_its_size(tmp_path, kind, size, photo, name, fits):
    if photo:
        (tmp_path / "photo.png").write_bytes(photo)
    request = SimpleNamespace(size=size, source=Source(kind, "id", "photo.png", storage.sha256_bytes(b"photo")))
    job = SimpleNamespace(request=SimpleNamespace(size="48x48"))
    with nullcontext() if fits else pytest.raises(RecipeError, match=f"cannot start from its {kind}"):
        queued_videos._check_source(job, request, Run(str(tmp_path)), recipe.load(name))


@pytest.mark.parametrize(("is_open", "own", "revision"), [(False, 2, 5), (True, 2, 6), (True, 9, 9)])
def test_an_enrolment_keeps_its_latest_trainings_time_and_follows_the_new_ledger(is_open, own, revision):
    enrolment = SimpleNamespace(
        charged_seconds=700, earlier_seconds=450, revision=own, is_open=is_open, status="created", error_message=""
    )
    record = ledger.Record("ada", "team-a", seconds={"sft": 1900.0}, revision=5)
    expected = {"charged_seconds": 1900, "earlier_seconds": 1650, "revision": revision}
    assert accounts._columns(enrolment, record, True) == expected
    assert accounts._columns(enrolment, None, False) == {"charged_seconds": 0, "earlier_seconds": -250}


@pytest.mark.parametrize("status", ["created", "queued", "training", "failed", "cancelled"])
@pytest.mark.parametrize("has_adapter", [False, True])
def test_an_enrolment_that_is_not_ready_keeps_its_status(status, has_adapter):
    enrolment = SimpleNamespace(charged_seconds=0, earlier_seconds=0, status=status, error_message="Training failed.")
    assert "status" not in accounts._columns(enrolment, None, has_adapter)


def test_a_switch_charges_the_trainings_that_the_endpoint_has_not_seen(site):
    site.prepare_successor()
    deleted = site.enrol(site.a, "43")
    ok(site.a.delete("/v1/identities/43"))
    charged = site.charged()
    charges.put(site.run, deleted, 40)
    writer = ledger.Ledger(site.run, 99)
    writer.add_seconds(site.enrolled, sft=300)
    writer.close()
    site.switch()
    assert (site.charged() - charged, charges.pending(Run(site.old))) == (pytest.approx(340, abs=0.01), [])
