"""The former place of `ray_jobs.runtime.worker_activity`."""

from ray_jobs.runtime.worker_activity import *  # noqa: F403
