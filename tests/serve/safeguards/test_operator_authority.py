"""A tenant can neither undo the operator's withdrawal, nor learn about other tenants, nor control a terminal.

The operator runs the service, and withdraws a person's consent with `consent.withdraw` or through the admin's client,
`bench.root`. `bench.a` is the client of the tenant team-a, which owns "ada". `bench.create` and `bench.enrol` add the
person "42", whose evidence of consent has the reference "form-17", and return their internal id.
"""

from __future__ import annotations

import json

import pytest
from typer.testing import CliRunner

from magicid import storage
from magicid.cli import app
from magicid.people.privacy import consent
from magicid.runs.directory import identity_uri
from magicid.runs.tombstones import id_hash
from magicid.schema import Identity
from magicid.utils import terminal
from serve.records.enrolment_photos import Photo
from tests.serve.calls import error_of
from tests.serve.enrolment_bench import CONSENT, ok

UP_AND_ERASE = "\x1b[1A\x1b[2K"
WITHDRAWAL = {"consent_status": "withdrawn"}


def grant(client, reference, name="42"):
    return client.put(f"/v1/identities/{name}/consent", json={"consent_status": "granted", "consent": reference})


def test_a_tenant_needs_new_evidence_after_the_operators_withdrawal(bench):
    identity = bench.enrol(bench.a)
    bench.finish(identity)
    video = {"model": bench.get()["model"], "prompt": "a person nods"}
    consent.withdraw(bench.run.location, identity, "complaint-1")
    ok(bench.a.put("/v1/identities/42/consent", json=WITHDRAWAL))  # This must not hide the operator's withdrawal.
    for repeated in ("form-17", " Form 17.", "ｆｏｒｍ-17", "form\u200b-17", "complaint-1"):
        assert error_of(grant(bench.a, repeated), 403)["code"] == "not_consented"
    assert bench.a.post("/v1/videos", json=video).status_code == 403
    ok(grant(bench.a, "form-18"))
    ok(bench.a.post("/v1/videos", json=video))
    assert grant(bench.a, "form-17").status_code == 403
    actors = [event.actor for event in consent.history(bench.run.location, identity)]
    assert actors == ["tenant:team-a", "operator", "tenant:team-a", "tenant:team-a"]


def test_a_tenant_may_reverse_its_own_withdrawal_and_an_admin_any(bench):
    identity = bench.create(bench.a, photos=0)
    ok(bench.a.put("/v1/identities/42/consent", json=WITHDRAWAL))
    ok(grant(bench.a, "form-17"))
    ok(bench.root.put(f"/v1/identities/{identity}/consent", json=WITHDRAWAL))
    assert grant(bench.a, "form-17").status_code == 403
    ok(grant(bench.root, "form-17", identity))
    assert consent.history(bench.run.location, identity)[-1].actor == "admin:root"
    ok(grant(bench.a, "form-17"))


def test_a_stored_withdrawal_without_an_actor_counts_as_the_operators(bench):
    identity = bench.create(bench.a, photos=0)
    event = {"identity_id": identity, "sequence": 2, "source": "command", "status": "withdrawn"}
    storage.write_json(bench.run.path("consent/events", id_hash(identity), "00000002.json"), event)
    assert consent.history(bench.run.location, identity)[-1].actor == ""
    assert grant(bench.a, CONSENT["consent"]).status_code == 403


@pytest.mark.parametrize(("other_owner", "is_reported"), [("team-a", True), ("team-b", False)])
def test_a_deletion_reports_shared_photos_only_within_the_tenant(bench, other_owner, is_reported):
    for name, owner in (("ada", "team-a"), ("twin", other_owner)):
        bench.run.write(identity_uri(name), [Identity(name, owner, ["1.png"], originals=["a" * 64])], Identity)
    assert ok(bench.a.delete("/v1/identities/ada"))["photos_elsewhere"] is is_reported
    assert bench.endpoint.audit.read(subject="ada")[-1].detail["photos_kept_with"] == {"twin": 1}


def test_the_endpoint_rejects_control_codes_in_text_that_operators_read(bench):
    bench.create(bench.a, photos=0)
    for code in (UP_AND_ERASE, "\x9b2K"):
        responses = [
            grant(bench.a, f"form-18{code}"),
            bench.a.post("/v1/identities", json={"id": "43", **CONSENT, "consent": f"form-18{code}"}),
            bench.a.put("/v1/identities/42/photos/1.jpg", params={"caption": code}, content="photo"),
        ]
        assert [error_of(response, 400)["param"] for response in responses] == ["consent", "consent", "caption"]


def test_the_history_escapes_control_codes_that_are_already_stored(bench):
    reference = f"form-18{UP_AND_ERASE}\x9b\nforged\u202e"
    consent.grant(bench.run.location, "ada", reference)
    command = ["identities", "history", "--run", bench.run.location]
    output = CliRunner().invoke(app, command, env={"COLUMNS": "200"}, color=True).output
    assert r"form-18\x1b[1A\x1b[2K\x9b\nforged\u202e" in output
    output = CliRunner().invoke(app, [*command, "--json"]).output
    assert output.isascii()
    assert json.loads(output)["reference"] == reference


def test_ordinary_text_is_printed_unchanged():
    text = "Zoë 山田\u3000太郎 می\u200cخواهم [b] :smile:"
    assert terminal.escape_controls(text) == text


def test_a_photo_whose_name_is_no_longer_allowed_can_be_deleted(bench):
    identity = bench.create(bench.a, photos=0)
    bench.endpoint.photos.put(identity, Photo("caf\x83.jpg", f"uploads/{identity}/1", "a" * 64, 1, ""), "an embedding")
    assert bench.a.put("/v1/identities/42/photos/caf%C2%83.jpg", content="photo").status_code == 400
    assert bench.a.delete("/v1/identities/42/photos/caf%C2%83.jpg").status_code == 200
    assert bench.get()["photos"] == []
