"""The points at which an evaluation may stop early."""

from __future__ import annotations

EARLY_STOPS = (4, 8)  # The numbers of clips after which a job may stop a person's evaluation.
