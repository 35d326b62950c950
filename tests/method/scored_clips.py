"""Builds scored clips and selection settings for the choice of pairs."""

from __future__ import annotations

from magicid import recipe
from magicid.schema import ScoredClip


def clip(name: str, kind: str, identity=0.5, motion=1.0, semantics=5.0, prompt="p", **overrides) -> ScoredClip:
    values = {
        "clip_id": name,
        "kind": kind,
        "identity_id": None if kind == "V_s" else "ann",
        "method": "m",
        "prompt_id": prompt,
        "prompt": prompt,
        "seed": 0,
        "latents_uri": f"{name}.safetensors",
        "text_uri": f"text/{prompt}",
        "identity_reward": identity,
        "motion_reward": motion,
        "semantics_reward": semantics,
    }
    return ScoredClip(**{**values, **overrides})


def rules(**overrides) -> recipe.Selection:
    return recipe.Selection(**{"motion_tolerance": 1.0, **overrides})


def names(pairs, kind) -> list[tuple[str, str]]:
    return [(p.winner_id, p.loser_id) for p in pairs if p.kind == kind]
