"""A trace calls only the endpoint's own certificates the endpoint, and tells a tenant from its namesake."""

from __future__ import annotations

import time

import numpy as np
import pytest
from starlette.testclient import TestClient
from typer.testing import CliRunner

from magicid.adapters import provenance
from magicid.adapters.provenance import Signer
from magicid.clips.mp4 import encode_mp4
from serve import admin, parts
from serve.records import signers
from serve.records.audit import AuditLog
from serve.records.deletion.sender import Sender
from serve.records.deletion.take_downs import AdminsTakeDown, TakeDownStore
from serve.tables import take_downs
from tests.adapters.authorities import INTERMEDIATE, ROOT, ROOTS, STAMP_ROOT, leaf, timestamp_authority
from tests.serve.animation_bench import animate
from tests.serve.calls import error_of
from tests.serve.enrolment_bench import ok
from tests.serve.joined_videos import site
from tests.serve.safeguards.traces import trace_as_text_and_json

__all__ = ["site"]

FOOTAGE = encode_mp4(np.zeros((2, 32, 32, 3), np.uint8), 8)


def trace(site, data, *options):
    return trace_as_text_and_json(site.folder, data, *site.settings, *options)


def pem_file(site, name, pem):
    (site.folder / name).write_bytes(pem)
    return site.folder / name


def signed_with(site, certificate, timestamp_url=""):
    """Return a file that names a video of the endpoint, and is signed with this certificate."""
    claim = provenance.read(site.download(site.complete(animate(site.a, user="alice")))).claim
    chain = certificate.pem + INTERMEDIATE.pem
    return provenance.sign(FOOTAGE, claim, Signer("es256", chain, certificate.key_pem, timestamp_url))


def start_api_with(site, certificate):
    files = certificate.write(site.folder / "signing", INTERMEDIATE)
    parts.open_parts(site.endpoint.settings.model_copy(update=dict(zip(("certificate", "private_key"), files))))


def test_only_the_certificates_that_the_endpoint_has_used_prove_a_file(site):
    before_renewal, current, colleague = (leaf() for _ in range(3))  # They have the same names and issuer.
    for certificate in (before_renewal, current, current):
        start_api_with(site, certificate)
    assert len(AuditLog(site.endpoint.database).read(subject="signing certificate")) == 2
    for certificate in (before_renewal, current):
        code, rows, result = trace(site, signed_with(site, certificate))
        assert (code, rows["authentic"], result["evidence"]) == (0, "yes: the endpoint signed the file", "signature")
    code, rows, result = trace(site, signed_with(site, colleague), "--root", pem_file(site, "roots.pem", ROOTS))
    assert (code, result["evidence"]) == (1, "claim")
    assert rows["signed by"].startswith("Example Corp, Example Videos, serial number ")
    assert rows["signed by"].endswith("(under --root)")


def test_the_operator_can_name_the_signer_of_an_earlier_release(site):
    earlier = leaf()
    video = signed_with(site, earlier)
    code, rows, result = trace(site, video)
    assert (code, "--signer" in result["problem"], rows["signed by"].endswith("(unverified)")) == (1, True, True)
    chain = pem_file(site, "chain.pem", earlier.pem + INTERMEDIATE.pem + ROOT.pem)
    assert trace(site, video, "--signer", chain)[0] == 0
    assert trace(site, signed_with(site, leaf()), "--signer", chain)[0] == 1
    for content in (ROOT.pem, b"text"):
        arguments = ["trace", str(chain), "--signer", str(pem_file(site, "wrong.pem", content)), *site.settings]
        result = CliRunner().invoke(admin.app, arguments)
        assert (result.exit_code, "no signer's PEM certificate" in " ".join(result.output.split())) == (2, True)


def test_a_changed_file_is_not_proven_by_its_signer(site):
    certificate = leaf()
    signers.record(site.endpoint.database, certificate.pem)
    video = signed_with(site, certificate)
    code, _, result = trace(site, video[:-1] + bytes([video[-1] ^ 1]))
    assert (code, "was changed" in result["problem"]) == (1, True)


@pytest.mark.slow
@pytest.mark.process_timing
def test_an_expired_certificate_of_the_endpoint_needs_a_trusted_stamp(site):
    with timestamp_authority(site.folder / "authority") as authority:
        certificate = leaf(end=4 / 86400)
        stamped, unstamped = (signed_with(site, certificate, url) for url in (authority.url, ""))
        foreign = signed_with(site, leaf(end=3 / 86400), authority.url)
    signers.record(site.endpoint.database, certificate.pem)
    time.sleep(max(0, certificate.expires_at.timestamp() - time.time()) + 1.1)
    stamp_root = pem_file(site, "stamps.pem", STAMP_ROOT.pem)
    assert "--timestamp-root" in trace(site, stamped)[2]["problem"]
    assert [trace(site, stamped, option, stamp_root)[0] for option in ("--timestamp-root", "--root")] == [0, 0]
    assert "without a time stamp" in trace(site, unstamped, "--timestamp-root", stamp_root)[2]["problem"]
    assert "not on record" in trace(site, foreign, "--timestamp-root", stamp_root)[2]["problem"]


def reuse_name(site, name="team-a"):
    site.endpoint.tenants.remove(name)
    return TestClient(site.endpoint.app, headers={"Authorization": f"Bearer {site.endpoint.tenants.add(name)}"})


def test_each_tenant_of_one_name_keeps_its_own_videos_and_actions(site):
    files = []
    for _ in range(3):
        stored, deleted = (site.complete(animate(site.a)) for _ in range(2))
        files.append([site.download(video) for video in (stored, deleted)])
        ok(site.a.delete(f"/v1/videos/{deleted}"))
        if len(files) < 3:
            site.a = reuse_name(site)
            assert error_of(site.a.get("/v1/videos", params={"after": deleted}), 404)
            assert error_of(site.a.delete(f"/v1/videos/{deleted}"), 404)
    names = [{trace(site, file)[1]["tenant"] for file in pair} for pair in files]
    (first,), (second,), (current,) = names
    assert (first[:7], second[:7], first < second, current) == ("team-a~", "team-a~", True, "team-a")
    for name, pair in zip((first, second, current), files, strict=True):
        log = CliRunner().invoke(admin.app, ["audit", "--tenant", name, *site.settings]).stdout.splitlines()
        created = [line.split()[2] for line in log if " video.create " in line and f" by {name} " in line]
        assert created == [provenance.read(file).claim.video_id for file in pair]
        assert all(f" by {name} " in line for line in log)


def test_a_tenant_without_usage_is_not_mistaken_for_an_earlier_namesake(site):
    log = AuditLog(site.endpoint.database)
    site.complete(animate(site.a))
    for person in ("eve", "max"):
        log.write("identity.delete", subject=person, tenant="team-a", detail={"owners": ["team-a"]})
        reuse_name(site)
    (first,) = log.deletions_of("eve")
    (second,) = log.deletions_of("max")
    assert first.tenant < second.tenant


def test_a_namesake_inherits_no_authority_over_deletions(site):
    database = site.endpoint.database
    log = AuditLog(database)
    log.write("identity.delete", subject="eve", tenant="team-a", detail={"owners": ["team-a", "team-b"]})
    with database.session() as connection:
        values = {"item": "photo", "request_id": "request", "tenant": "team-a", "cascade": False, "in_run": True}
        connection.execute(take_downs.insert().values(values | {"at": database.clock()}))
    reuse_name(site)
    (entry,) = log.deletions_of("eve")
    assert (entry.tenant[:7], entry.detail["owners"]) == ("team-a~", [entry.tenant, "team-b"])
    with pytest.raises(AdminsTakeDown):
        TakeDownStore(database).lift(Sender("team-a", False, "later", None), "eve", "photo")


def test_a_person_who_was_deleted_after_the_request_is_flagged(site):
    AuditLog(site.endpoint.database).write("identity.delete", subject="ada")  # An earlier person had the id.
    video = site.download(site.complete(animate(site.a)))
    assert "deleted since" not in trace(site, video)[1]
    ok(site.a.delete("/v1/identities/ada"))
    assert trace(site, video)[1]["deleted since"].startswith("ada;")
