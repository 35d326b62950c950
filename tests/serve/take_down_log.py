"""Reads the audit log's actions in the tests of take-downs."""

from __future__ import annotations

COPY = "/v1/identities/ada/photos/photo-0.png"


def actions(site):
    return [entry.action for entry in site.endpoint.audit.read()]
