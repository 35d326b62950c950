"""Gives each training of the instant job its own likeness, and reads the served version."""

from __future__ import annotations

from pathlib import Path

from magicid import adapters


def by_folder(**likeness: float):
    """Give each clip the likeness of the training that made its adapter: `sft`, `hpo`, `hpo_2` or `published`."""

    def of_clip(clip) -> float:
        uri = clip.adapter_uri or "///"
        return likeness.get("published" if uri.startswith("adapters") else uri.split("/")[2].replace("-", "_"), 0.3)

    return of_clip


def served(out: Path) -> str:
    return adapters.served_version(str(out), "ada").version
