"""One tenant cannot block moderation. Requests pass through the API, the deployment's class and a paused classifier.

The classifier checks a long prompt in several batches, and tenants take turns between batches. `bench.a` and `bench.b`
are the HTTP clients of the tenants team-a and team-b.
"""

from __future__ import annotations

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import transformers

from magicid.errors import ModerationUnavailable
from magicid.videos.moderation.turns import current_caller, on_behalf_of
from serve.api import moderation as api_moderation
from serve.moderation.checks import Moderation
from serve.moderation.deployment import ModerationReplica, RemoteChecks
from serve.records.rejections import RejectionLog
from serve.replica.clip_moderation import ClipModeration
from tests.serve.calls import error_of
from tests.serve.enrolment_bench import ok
from tests.serve.safeguards.local_moderator import moderator, write_classifier
from tests.serve.worker_bench import until

pytestmark = pytest.mark.process_timing
SHORT = "a"
LONG = "a person leans in on the beach"  # The classifier reads single letters, so this takes several turns.


class PausedModel(torch.nn.Module):
    """Allows every text once `gate` is set, and records the tenant of each batch."""

    config = SimpleNamespace(problem_type=None)

    def __init__(self):
        super().__init__()
        self.gate = threading.Event()
        self.tenants = []

    def forward(self, input_ids, **_):
        if tenant := current_caller().tenant:
            self.tenants.append(tenant)
            self.gate.wait(60)
        return SimpleNamespace(logits=torch.tensor([[5.0, 0.0]] * len(input_ids)))


@pytest.fixture
def paused(bench, tmp_path, monkeypatch):
    """Give the endpoint a paused classifier. `post` sends a prompt, and `checks` counts those in the classifier."""
    folder = tmp_path / "classifier"
    model = PausedModel()
    letters = [prefix + letter for letter in sorted(set(LONG) - {" "}) for prefix in ("", "##")]
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *letters]
    transformers.BertTokenizer({word: index for index, word in enumerate(words)}).save_pretrained(folder)
    write_classifier(folder, "BertForSequenceClassification")
    (folder / "policy.toml").write_text(f'[[text]]\nmodel = "{folder}"\ncategory = "cats"\nlabels = ["tabby"]\n')
    monkeypatch.setattr(transformers.AutoModelForSequenceClassification, "from_pretrained", lambda *_, **__: model)
    monkeypatch.setattr("magicid.videos.moderation.classifiers._WINDOW_TOKENS", 8)
    monkeypatch.setattr("serve.logs.set_up", lambda _: None)
    replica = ModerationReplica({"moderation": str(folder / "policy.toml")})
    (classifier,) = [each for kind in replica._checks._moderators[0]._classifiers.values() for each in kind.values()]

    with ThreadPoolExecutor(64) as pool:

        def remote(*arguments):
            future = pool.submit(lambda: asyncio.run(replica.check(*arguments)))
            return SimpleNamespace(result=lambda timeout_s: future.result(timeout_s), cancel=future.cancel)

        checks = RemoteChecks(SimpleNamespace(check=SimpleNamespace(remote=remote)))
        context = bench.endpoint.app.state.context
        context.parts = replace(context.parts, moderation=Moderation(checks, RejectionLog(bench.endpoint.database)))
        model.post = lambda client, prompt: pool.submit(client.post, "/v1/videos", json={"prompt": prompt})
        model.checks = lambda tenant: len(classifier._turns._threads.get(tenant, ()))
        yield model
        model.gate.set()


def test_a_short_prompt_overtakes_another_tenants_flood_of_long_prompts(bench, paused, monkeypatch):
    monkeypatch.setattr("serve.slow_work.MAX_PER_TENANT", 20)
    flood = [paused.post(bench.a, LONG) for _ in range(21)]
    until(lambda: paused.tenants and any(request.done() for request in flood))
    (rejected,) = [request.result() for request in flood if request.done()]
    assert error_of(rejected, 429)["code"] == "rate_limit_exceeded"

    short = paused.post(bench.b, SHORT)
    until(lambda: paused.checks("team-b"))
    paused.gate.set()
    ok(short.result())
    assert 503 not in [request.result().status_code for request in flood]
    assert paused.tenants.index("team-b") <= 2
    assert paused.tenants.count("team-a") >= 20 * 5, "the short prompt ran in the middle of the first long one"


def test_two_long_prompts_that_have_started_both_finish(bench, paused, monkeypatch):
    monkeypatch.setattr(api_moderation, "TIMEOUT_S", 2.0)
    requests = [paused.post(client, LONG) for client in (bench.a, bench.b)]
    until(lambda: paused.checks("team-a") and paused.checks("team-b"))
    time.sleep(api_moderation.TIMEOUT_S)
    paused.gate.set()
    assert [request.result().status_code for request in requests] == [200, 200]


def test_running_and_waiting_checks_are_dropped_when_the_classifier_hangs(bench, paused, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(api_moderation, "TIMEOUT_S", 1.0)
        requests = [paused.post(bench.a, LONG) for _ in range(10)]
        assert {request.result().status_code for request in requests} == {503}
    until(lambda: paused.checks("team-a") == 1)
    paused.gate.set()
    until(lambda: not paused.checks("team-a"))
    ok(paused.post(bench.b, SHORT).result())
    assert paused.tenants == ["team-a", "team-b"]


def test_a_check_that_has_timed_out_is_not_sent_to_the_service(service):
    with on_behalf_of("team-a", 0), pytest.raises(ModerationUnavailable, match="timed out"):
        moderator(service).check_text(SHORT)
    assert service.texts == []


def test_a_clip_is_checked_in_the_turns_of_its_tenant():
    tenants = []
    checks = SimpleNamespace(check_frames=lambda _: tenants.append(current_caller().tenant))
    ClipModeration(Moderation(checks, None), 2).check(SimpleNamespace(tenant="team-a"), np.zeros((2, 8, 8, 3)))
    assert tenants == ["team-a"]
