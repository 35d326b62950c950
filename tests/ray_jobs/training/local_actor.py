"""Runs a Ray actor's class in the test's own process."""

from __future__ import annotations

from types import SimpleNamespace

from ray_jobs.training.turns import Turns


class LocalActor:
    """Wraps an object so that it can be called like a Ray actor, in this process."""

    def __init__(self, turns: Turns) -> None:
        self.turns = turns

    def __getattr__(self, name: str) -> SimpleNamespace:
        return SimpleNamespace(remote=getattr(self.turns, name))
