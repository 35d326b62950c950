"""The routes, the reconciler and the real job's logic together. Only the models and Ray are replaced.

`bench.create` adds the person "42" over HTTP, without requesting a training. `bench.reconcile` passes requests to the
training job's queue and reads its results. `instant.start` runs the job and calls the hooks in `at` during their
stages: "sft" is supervised fine-tuning, "hpo" is preference training, and "hpo-2" is its second round.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from magicid import adapters
from magicid.people.privacy import consent, permission
from magicid.recipe import Identities
from serve.enrolment.reconciler import FULL_PASS_S
from tests.lifecycle.faults import FailingListing
from tests.ray_jobs import instant
from tests.serve.enrolment_bench import Bench, ok

PERSON = "/v1/identities/42"


@pytest.mark.slow
def test_a_cancelled_training_resumes_and_further_ones_continue_or_start_again(tmp_path):
    bench = Bench(tmp_path)
    identity = bench.create(bench.a)

    def train(**hooks):
        """Request a training and run the job. Return the identity's status and the stages that were trained."""
        ok(bench.a.post(f"{PERSON}/train"))
        bench.reconcile()
        outcome = instant.start("", Path(bench.run.location), at=hooks)
        for _ in range(2):
            bench.reconcile(after_s=FULL_PASS_S)
        assert bench.queue() == {}
        return bench.get()["status"], [name.removeprefix(f"{identity}/") for name in outcome.trained]

    def cancel(*_):
        ok(bench.a.post(f"{PERSON}/cancel"))
        bench.reconcile()

    assert train(sft=cancel) == ("cancelled", ["sft"])
    assert train() == ("ready", ["hpo"])
    assert train() == ("ready", ["hpo-2"])
    ok(bench.a.put(f"{PERSON}/photos/0.jpg", content=b"a sharper photo"))
    assert train() == ("ready", ["sft", "hpo"])
    finished = [manifest for _, manifest in adapters.list_manifests(bench.run.location, identity)]
    assert [each["training_revision"] for each in finished if each["release"] != adapters.PREVIEW] == [2, 3, 4]
    assert bench.get()["gpu_seconds"] == 5 * 2.0  # Each of the five trainings reports two seconds.


def test_a_failed_listing_of_the_queue_cancels_no_training(tmp_path):
    bench = Bench(tmp_path)
    identities = [bench.enrol(client) for client in (bench.a, bench.b)]
    listing = FailingListing("queue")
    with listing.installed():
        outcome = instant.start("", Path(bench.run.location), at={"sft": listing.arm})
    assert (listing.failures, outcome.states()) == (1, dict.fromkeys(identities, "done"))


def test_the_job_does_not_read_the_reference_of_an_operators_grant_as_a_refusal(tmp_path):
    bench = Bench(tmp_path)
    identity = bench.create(bench.a)
    consent.withdraw(bench.run.location, identity)
    consent.grant(bench.run.location, identity, "form-18, replaces the withdrawal of 5 March")
    ok(bench.a.post(f"{PERSON}/train"))
    bench.reconcile()
    permission.check_row(bench.queue()[identity], Identities(require_consent=True), bench.run.location)
    # The grant is the third consent record, after the enrolment and the withdrawal.
    assert bench.queue()[identity].consent == "consent record 3"
