"""Writes the manifests that `magicid submit` sends."""

from __future__ import annotations

import json
from pathlib import Path


def write(folder: Path, **consents: str) -> str:
    """Write a manifest in which each person has a photo with an awkward name, a photo that all share, and a URL."""
    rows = []
    for name, consent in consents.items():
        (folder / name).mkdir(exist_ok=True)
        (folder / name / "in the snow; 1.png").write_text(name)
        (folder / name / "both.png").write_text("both")
        photos = [f"{name}/in the snow; 1.png", f"{name}/both.png", "https://example.org/3.png"]
        rows.append(
            {"id": name, "photos": photos, "consent": consent, "captions": ["a", "b", ""], "recipe.sft.steps": 5}
        )
    (folder / "people.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(folder / "people.jsonl")
