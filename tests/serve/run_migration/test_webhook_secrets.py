"""`magicid migrate` keeps the tenants' webhook secrets, and does not print them."""

from __future__ import annotations

from serve.records.webhook_secrets import WebhookSecrets


def test_a_switch_to_a_successor_keeps_the_secrets(site):
    store = WebhookSecrets(site.endpoint.database)
    secret = store.rotate("team-a", 3600).secret
    before = store.signing_keys(["team-a"], b"shared")
    site.prepare_successor()
    assert secret not in site.switch()
    assert store.signing_keys(["team-a"], b"shared") == before
