"""Names the recipe keys that may differ between the people of one run, and so between the variants of a pilot."""

from __future__ import annotations

SECTIONS = ("sft", "hpo", "selection")
CLIP_COUNTS = ("prompts.training", "repository.trained_clips", "repository.base_clips")
NAMES = ", ".join([*SECTIONS, *CLIP_COUNTS[:-1]]) + f" and {CLIP_COUNTS[-1]}"


def may_differ(key: str) -> bool:
    """Return whether a person may override this dotted key."""
    return key.partition(".")[0] in SECTIONS or key in CLIP_COUNTS
