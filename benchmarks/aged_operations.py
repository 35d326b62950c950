"""Measures every route of the API and every periodic task of the dispatcher once on an aged `Site`."""

from __future__ import annotations

import asyncio
import io
from unittest.mock import AsyncMock, patch

from PIL import Image

from benchmarks.aged_endpoint import VERSIONS, identity_of
from benchmarks.aged_site import ColdRequests, Site
from magicid import adapters, storage
from magicid.adapters.provenance import Claim, sign
from magicid.runs import ledger, stills
from magicid.runs.directory import identity_uri
from magicid.schema import Identity
from serve.backup.create import back_up_permissions
from serve.catalog.index import FULL_PASS_S
from serve.enrolment.video_process import Extraction
from serve.schema import GenerationResult, Likeness
from tests.reviews import store_test_clips
from tests.serve.endpoint import colour_clip, publish
from tests.serve.enrolment_bench import CONSENT

PERSON = "/v1/identities/{identity_id}"
MODEL = "/v1/models/{model}"
UNKNOWN = "enrolled-ffffffffffffffff"


def measure_requests(site: Site) -> None:
    """Measure the routes. The dispatcher must have settled."""
    app, small, admin = (ColdRequests(site, tenant) for tenant in ("app", "small", "admin"))
    with patch("serve.deletion.people.sleep"):  # A deletion waits until all caches have expired.
        _enrolment(site, app)
        _videos(site, app, admin)
        _lists(app, small, admin)
        _models_and_reviews(site, app, admin)
        _denials(site, app, admin)
    for path in ("/v1/limits", "/v1/enrolment", "/v1/caller", "/v1/usage", "/v1/usage.csv"):
        app(f"GET {path}")
    for path in ("/healthz", "/readyz", "/metrics"):
        admin(f"GET {path}")
    app("POST /v1/webhook-secret/rotate")


def _video_of(name: str) -> dict[str, str]:
    return {"model": f"demo:{name}", "prompt": "a person nods in the snow"}


def _jpeg() -> bytes:
    file = io.BytesIO()
    Image.new("RGB", (96, 96)).save(file, "JPEG")
    return file.getvalue()


def _enrolment(site: Site, app: ColdRequests) -> None:
    identity = app("POST /v1/identities", json={"id": "new", **CONSENT})["identity"]
    app("POST /v1/identities", json={"id": "user-0", "class_word": "man", **CONSENT}, status=409)
    for number in range(4):
        app(f"PUT {PERSON}/photos/{{name}}", "new", f"{number}.jpg", content=f"new {number}", case=f"photo {number}")
    app(f"DELETE {PERSON}/photos/{{name}}", "new", "3.jpg")
    app(f"DELETE {PERSON}/photos/{{name}}/take-down", "new", "3.jpg")
    with patch(
        "serve.api.photos.selfie_video.extract_stills", AsyncMock(return_value=Extraction(stills={0: b"still"}))
    ):
        assert app(f"PUT {PERSON}/video", "new", content=b"video")["accepted"]
    statement = {"adult": "true", "reference": "check-1"}
    ColdRequests(site, "verifier")(f"PUT {PERSON}/verification", identity, content=b"selfie", params=statement)
    app(f"POST {PERSON}/train", "new")
    app(f"GET {PERSON}", "new", case="queued")
    app("POST /v1/videos", json=_video_of("new"), case="before the training has ended", status=404)
    uri = stills.image_uri(identity, 10, 1)
    storage.write_bytes(site.run.path(uri), _jpeg())
    stills.store(site.run, identity, stills.StillSet(10, [stills.Still("a person nods", uri, 0.5)]))
    (still,) = app(f"GET {PERSON}/stills", "new")["data"]
    app(f"GET {PERSON}/stills/{{name}}", "new", still["name"])
    app(f"POST {PERSON}/cancel", "new")
    app(f"GET {PERSON}", "user-0")
    app(f"GET {PERSON}", "nobody", status=404)
    app(f"GET {PERSON}/photos/{{name}}/thumbnail", "user-0", "0.jpg")
    app(f"POST {PERSON}/rollback", "user-8")


def _videos(site: Site, app: ColdRequests, admin: ColdRequests) -> None:
    video = app("POST /v1/videos", json=_video_of("user-0"))["id"]
    for name in ("usr-0", "User-0@none", UNKNOWN, UNKNOWN[:-1], identity_of(1)):
        app("POST /v1/videos", json=_video_of(name), case=name, status=404)
    app("GET /v1/videos/{video_id}", video)
    job = site.parts.jobs.leases.claim("worker")
    uri = f"{job.id[-2:]}/{job.id}-{job.fence}.mp4"
    clip = sign(colour_clip(0), Claim("demo", "b" * 64, job.target.version, "2030-01-01T00:00:00Z"), site.parts.signer)
    digest = storage.write_bytes(storage.join(site.settings.clips_location, uri), clip)
    made = GenerationResult(seed=7, candidates=1, people=(Likeness(0.9, verified=True),))
    site.parts.jobs.leases.complete(job.id, job.fence, video_uri=uri, video_sha256=digest, made=made)
    app("GET /v1/videos/{video_id}/content", video)
    extension = app("POST /v1/videos/extensions", json={"prompt": "a person smiles", "video": {"id": video}})["id"]
    app("POST /v1/videos/{video_id}/cancel", extension)
    app("POST /v1/videos/cancel", json={})
    app("DELETE /v1/videos/{video_id}", video, params={"cascade": "true"})
    app("GET /v1/videos/{video_id}", video, status=404)
    app("POST /v1/prompts/length", json={"prompt": "a person nods"})
    for caller in (app, admin):
        last = caller("GET /v1/videos")["last_id"]
        for name, value in {
            "after": last,
            "identity": identity_of(2),
            "model": f"demo:{identity_of(2)}",
            "user": "user-2",
            "status": "completed",
            "metadata[order]": "2",
            "metadata[plan]": "free",
        }.items():
            assert caller("GET /v1/videos", params={name: value})["data"]
        caller("GET /v1/videos", params={"status": "failed"}, case="few match")
        caller("GET /v1/videos", params={"metadata[order]": "none"}, case="none match")


def _lists(*callers: ColdRequests) -> None:
    for caller in callers:
        last = caller("GET /v1/identities")["last_id"]
        for name, value in {"after": last, "status": "failed"}.items():
            caller("GET /v1/identities", params={name: value})
        caller("GET /v1/identities", params={"status": "ready"}, case="most match")
        last = caller("GET /v1/models", params={"limit": 10})["last_id"]
        assert caller("GET /v1/models", params={"limit": 10, "after": last})["has_more"]
        assert caller("GET /v1/models", params={"limit": 10, "search": "User"})["has_more"]
        caller("GET /v1/models", params={"search": "nobody"})
        caller("GET /v1/models", params={"identities": f"{identity_of(0)},{identity_of(1)},{UNKNOWN}"})
        assert caller("GET /v1/reviews")["has_more"]
        for name, value in {"decision": "pending", "measured": "false", "owner": "small", "search": UNKNOWN}.items():
            caller("GET /v1/reviews", params={name: value})
        caller("PUT /v1/reviews/sessions/{session_id}", "one", json={})
        caller("DELETE /v1/reviews/sessions/{session_id}", "one", status=204)


def _models_and_reviews(site: Site, app: ColdRequests, admin: ColdRequests) -> None:
    model = f"demo:{identity_of(0)}@{VERSIONS[0]}"
    store_test_clips(site.run.location, adapters.list_versions(site.run.location, identity_of(0))[0], [{}])
    for path in ("", "/verdict", "/avatar", "/photos"):
        app(f"GET {MODEL}{path}", "demo:user-0")
    app(f"GET {MODEL}", "demo:nobody", status=404)
    app(f"GET {MODEL}/photos/{{name}}/thumbnail", model, "0.jpg")
    clips = admin(f"GET {MODEL}/test-clips", model)
    clip_id = next(clip["id"] for clip in clips["data"] if clip["id"].startswith(VERSIONS[0]))
    admin(f"GET {MODEL}/test-clips/{{clip_id}}", model, clip_id)
    admin(f"GET {MODEL}/training-photos/{{name}}", model, "photo-0.png")
    admin(f"PUT {MODEL}/decision", model, json={"decision": "rejected"})


def _denials(site: Site, app: ColdRequests, admin: ColdRequests) -> None:
    publish(site.run.location, "Ada", "app")  # She comes from a manifest.
    site.run.write(identity_uri("Ada"), [Identity("Ada", "app", [], originals=["0" * 64])], Identity)
    app(f"PUT {PERSON}/consent", "user-4", json={"consent_status": "withdrawn"})
    for person, case in ((identity_of(6), ""), ("ada", "from a manifest")):
        admin(f"PUT {PERSON}/block", person, case=case)
        admin(f"DELETE {PERSON}/block", person, case=case)
    assert app(f"DELETE {PERSON}", "user-2")["videos"] == 3
    assert app(f"DELETE {PERSON}", "ada", case="from a manifest")["adapters"]
    for caller in (app, admin):
        for name in ("nobody", UNKNOWN):
            caller(f"PUT {PERSON}/block", name, case=name, status=404)
            caller(f"DELETE {PERSON}", name, case=name, status=404)


def measure_tasks(site: Site) -> None:
    """Measure each task of a settled dispatcher a minute later, and then the tasks that follow a training."""
    a_minute_later = site.enrolments.clock() + FULL_PASS_S + 1
    site.enrolments.clock = lambda: a_minute_later
    for name, (task, _) in site.dispatcher.periodic_tasks.items():
        with site.measuring(f"task {name}"):
            task()
    with site.measuring("task dispatch"):
        asyncio.run(site.dispatcher.dispatch())

    site.call("app", "POST", "/v1/identities/user-10/train")
    writer = ledger.Ledger(site.run, 1, every_s=0)
    changes = {
        "a job starts": {"state": ledger.RUNNING, "revision": 2, "stage": "sft", "done": 1.0, "total": 10.0},
        "one step": {"done": 2.0},
        "a publication": {"state": ledger.DONE, "published_revision": 2},
    }
    for case, change in changes.items():
        if case == "a publication":
            change["adapter"] = publish(site.run.location, identity_of(10), "app").version
        writer.update(identity_of(10), **change)
        writer.flush()
        for name in ("reconcile_enrolments", "index_people"):
            with site.measuring(f"task {name}, {case}"):
                site.dispatcher.periodic_tasks[name][0]()
    site.reconciler.reconcile()
    assert site.call("app", "GET", "/v1/identities/user-10").json()["status"] == "ready"
    assert identity_of(10) in site.call("app", "GET", "/v1/reviews?decision=pending").text


def measure_restart(site: Site) -> None:
    """Measure a new dispatcher's work until it has submitted a waiting training."""

    class Submitted(Exception):
        pass

    site.call("app", "POST", "/v1/identities/user-12/train")
    site.restart_dispatcher()
    with site.measuring("a restarted dispatcher's submission"), patch.object(site.job, "submit", side_effect=Submitted):
        try:
            site.reconciler.reconcile()
        except Submitted:
            return
    raise AssertionError("the training was not submitted")


def measure_permission_backup(site: Site, folder: str) -> None:
    """Measure `magicid backup --only-permissions` when nothing has changed since the last one."""
    back_up_permissions(site.settings, folder)
    with site.measuring("backup --only-permissions"):
        back_up_permissions(site.settings, folder)
