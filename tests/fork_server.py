"""Starts the tests' ranks and concurrent processes as forks of one process that has imported their libraries."""

from __future__ import annotations

import multiprocessing
from multiprocessing.context import ForkServerContext

# Python keeps one fork server for each process, and ignores later lists. This list therefore serves all tests.
IMPORTS = [
    "tests.tiny_models", "tests.serve.replica.ranks.group", "ray_jobs.training.worker", "peft",
    "diffusers.pipelines.wan.pipeline_wan", "diffusers.pipelines.hunyuan_video.pipeline_hunyuan_video",
    "tests.serve.records.test_database", "tests.serve.records.test_jobs", "tests.serve.records.test_tenants",
    "psycopg", "sqlalchemy.dialects.postgresql", "sqlalchemy.dialects.sqlite",
]  # fmt: skip


def context() -> ForkServerContext:
    """Return the multiprocessing context. Its processes have the environment with which the first one was started."""
    multiprocessing.set_forkserver_preload(IMPORTS)
    return multiprocessing.get_context("forkserver")
