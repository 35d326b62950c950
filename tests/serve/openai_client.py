"""Connects the `openai` client to a test server."""

from __future__ import annotations

from openai import OpenAI

from tests.serve.endpoint import Server


def connect(server: Server, key: str) -> OpenAI:
    return OpenAI(base_url=f"{server.address}/v1", api_key=key)
