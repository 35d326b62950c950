"""Generates clips without loading the text encoder, which has 11 GB in Wan.

A pass (one Ray Data execution) stores the embeddings of its prompts in the run directory. The passes of an HPO round
repeat those prompts. They read those embeddings, so their actors load only the transformer and the VAE.
"""

from __future__ import annotations

from collections.abc import Sequence

from magicid.clips.wanted import text_settings_sha256
from magicid.recipe import Recipe
from magicid.runs.directory import Run, text_uri
from magicid.schema import CANDIDATE_CLIP, TRAINED_CLIP, Clip
from ray_jobs.clips.stages import GenerateClips


class GenerateFromStoredPrompts(GenerateClips):
    """Replaces `GenerateClips` if `can_skip_text_encoder` is true for a pass. It generates the same clips."""

    parts = ("transformer", "vae")


def can_skip_text_encoder(recipe: Recipe, run: Run, clips: Sequence[Clip]) -> bool:
    """Return whether these are clips of an HPO round, and the run holds the embeddings of all their prompts."""
    if not (all(clip.kind in (TRAINED_CLIP, CANDIDATE_CLIP) for clip in clips) and run.has("run.json")):
        return False
    settings_sha256 = text_settings_sha256(recipe, run.stored_base_sha256())
    return all(run.has(text_uri(prompt, settings_sha256)) for prompt in {clip.prompt for clip in clips})
