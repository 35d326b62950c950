"""Declares the MagicID paper's three rewards, which rank clips by face similarity, motion and prompt following.

Each class says when its model is needed and how to load it. This module imports no model library.
"""

from __future__ import annotations

from magicid.recipe import Pool, Recipe
from magicid.recipe.clips import USED
from magicid.rewards import flow_batch, scoring
from magicid.rewards.base import Frames, Reward, load_face_models
from magicid.schema import CANDIDATE_CLIP, FRAME_DEFINITION, REWARDED, ScoredClip


class BuiltInReward(Reward):
    """A reward with its own recipe keys and columns, and with its own rule in `magicid.method.candidates`."""

    label = ""  # its name in the report

    @classmethod
    def location(cls, recipe: Recipe) -> tuple[str, str]:
        return f"rewards.{cls.name}", getattr(recipe.rewards, cls.name)

    @classmethod
    def pool(cls, recipe: Recipe) -> Pool:
        return getattr(recipe.resources, cls.name)


class FaceSimilarity(BuiltInReward):
    """R_id: face similarity. It stores each frame's face embeddings, so a dot product rates the clip for any person."""

    name = "identity"
    label = "likeness"
    kinds = (*REWARDED, CANDIDATE_CLIP)

    @classmethod
    def is_needed(cls, recipe: Recipe) -> bool:
        return True  # Its recogniser also checks the photos.

    def setup(self) -> None:
        self.network = load_face_models(self.recipe, self.device, self.threads)

    def apply(self, clip: ScoredClip, frames: Frames, fps: int, rates_still_copy: bool = False) -> ScoredClip:
        return scoring.with_embeddings(clip, frames, self.network, fps)


class OpticalFlow(BuiltInReward):
    """R_dy: the mean optical-flow magnitude, in pixels per frame."""

    name = label = "motion"
    kinds = (*REWARDED, CANDIDATE_CLIP)
    parameters = 5.3e6  # RAFT (large)
    torch_modules = ("magicid.rewards.dynamics",)

    @classmethod
    def is_needed(cls, recipe: Recipe) -> bool:
        settings = recipe.selection
        hpo = recipe.hpo
        ranks_clips = (settings.static_pairs or settings.dynamic_pairs) and cls.name in USED[settings.rewards]
        return bool(hpo.steps and (ranks_clips or settings.still_pairs or hpo.validates or hpo.motion_guidance))

    @classmethod
    def activation_bytes(cls, recipe: Recipe) -> float:
        # RAFT correlates every 8x8-pixel cell of one frame with every cell of the next, for a few frame pairs at once.
        pixels = recipe.sampling.height * recipe.sampling.width
        cells = pixels // 64
        correlations = cells**2
        batch = max(1, min(flow_batch(cells), recipe.sampling.frames - 1))
        # The peak is either where the correlation pyramid is built, or where the encoders run beside it.
        activations = batch * max(13.4 * correlations + 70 * pixels, 5.4 * correlations + 400 * pixels)
        if recipe.rewards.definition != FRAME_DEFINITION:
            # Aligned pairs share no frames, so twice as many frames are encoded.
            activations = max(activations, batch * 2 * 430 * pixels)
        return activations

    def setup(self) -> None:
        from magicid.rewards.dynamics import MotionReward

        rewards = self.recipe.rewards
        self.network = MotionReward.from_pretrained(self.folder, self.device, rewards.motion_window, rewards.definition)

    def apply(self, clip: ScoredClip, frames: Frames, fps: int, rates_still_copy: bool = False) -> ScoredClip:
        return scoring.with_motion(clip, frames, self.network)


class PromptFollowing(BuiltInReward):
    """R_sem: how well a clip follows its prompt, from 1 to 10, by a vision-language model."""

    name = "semantics"
    label = "prompt"
    parameters = 8.3e9  # Qwen2.5-VL-7B in bfloat16
    parameter_bytes = 2
    torch_modules = ("magicid.rewards.semantics", "transformers.modeling_utils")

    @classmethod
    def is_needed(cls, recipe: Recipe) -> bool:
        return bool(recipe.hpo.steps and recipe.selection.dynamic_pairs) and cls.name in USED[recipe.selection.rewards]

    @classmethod
    def activation_bytes(cls, recipe: Recipe) -> float:
        # This holds for Qwen2.5-VL-7B, and is also used if the recipe names another model.
        return 150 * recipe.rewards.semantics_frames * recipe.sampling.height * recipe.sampling.width

    def setup(self) -> None:
        from magicid.rewards.semantics import SemanticsReward

        rewards = self.recipe.rewards
        self.network = SemanticsReward.from_pretrained(
            self.folder, frames=rewards.semantics_frames, device=self.device, question=rewards.semantics_question
        )

    def apply(self, clip: ScoredClip, frames: Frames, fps: int, rates_still_copy: bool = False) -> ScoredClip:
        return scoring.with_semantics(clip, frames, fps, self.network, rates_still_copy)


BUILT_IN: tuple[type[BuiltInReward], ...] = (FaceSimilarity, OpticalFlow, PromptFollowing)
