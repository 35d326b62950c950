"""The declaration of a reward. Pools, downloads, checks, planning, selection, validation and the report read it."""

from __future__ import annotations

import math
from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import ArrayLike, NDArray

from magicid.errors import MagicIDError, RewardError, StorageError, cause
from magicid.recipe import Pool, Recipe
from magicid.recipe.clips import EXTRA_MODELS
from magicid.rewards.still_copies import still_frames
from magicid.schema import BASE_CLIP, CANDIDATE_CLIP, TRAINED_CLIP, ScoredClip

if TYPE_CHECKING:
    from magicid.rewards.identity import Face, IdentityReward

Frames = NDArray[np.uint8]


class Reward:
    """A score that ranks clips. A subclass needs a `name` and `score`; examples/exposure.py is a complete one.

    The driver reads the class, and each scoring process creates one instance. Import model libraries in `setup`.

    Attributes:
        name: Lower-case letters, digits and underscores. Stored scores, recipe keys and the report use it.
        model: The location of the model folder, such as `hf://OWNER/NAME`, or "" if the reward needs none.
        cpus, gpus: The CPUs and the fraction of a GPU that a scoring process requests.
        parameters, parameter_bytes: The model's parameter count, and the bytes of each on a GPU. If the count is
            given, planning raises a non-zero `gpus` to the fraction that the weights and `activation_bytes` need.
        kinds: The kinds of clip that are scored, from `magicid.schema`. The Pareto fronts need `BASE_CLIP` and
            `TRAINED_CLIP`, and validation needs `CANDIDATE_CLIP`. An extra reward also scores the held-out clips.
        tolerance: How far HPO may lower the mean score before a checkpoint counts as worse, in the score's unit.
            By default, there is no limit.
        min_difference: The score's noise. Two clips that differ by no more than this form no reward pair.
        torch_modules: The modules that `setup` imports and that need torch. Workers import these faster.

    Args:
        device: The torch device to compute on.
        threads: The CPU threads for a library other than torch. 0 keeps the library's default.

    Raises:
        MagicIDError: The model cannot be loaded.
    """

    name = ""
    model = ""
    cpus = 1.0
    gpus = 0.0
    parameters = 0.0
    parameter_bytes = 4
    kinds: tuple[str, ...] = (BASE_CLIP, TRAINED_CLIP, CANDIDATE_CLIP)
    tolerance = math.inf
    min_difference = 0.0
    torch_modules: tuple[str, ...] = ()

    def __init__(self, recipe: Recipe, device: str = "cpu", threads: int = 0) -> None:
        self.recipe = recipe
        self.device = device
        self.threads = threads
        try:
            self.setup(**deepcopy(recipe.rewards.extra_options.get(self.name, {})))
        except MagicIDError:
            raise
        except Exception as error:
            problem = f"the reward {self.name} cannot be loaded: {cause(error)}"
            raise RewardError(problem, "check its model and its `setup` method") from error

    def setup(self) -> None:
        """Load the model from `self.folder` onto `self.device`. Keyword arguments come from `rewards.extra_options`."""

    def score(self, frames: Frames, prompt: str, fps: int) -> float:
        """Rate a clip's uint8 RGB frames (F, H, W, 3). Higher is better. An exception or a NaN fails only this clip."""
        raise NotImplementedError("it has no `score` method")

    def detect_faces(self, frame: NDArray[np.uint8]) -> list[Face]:
        """Return the faces that the identity reward's models find in one uint8 RGB frame (H, W, 3), largest first.

        Each has a `box` (left, top, right, bottom) and five `landmarks` (5, 2) in pixels, and a unit `embedding`.
        The models run on the CPU, so they need none of the reward's GPU memory.
        """
        return self._face_models.detect(frame)

    @cached_property
    def _face_models(self) -> IdentityReward:
        return load_face_models(self.recipe, "cpu", self.threads)

    @classmethod
    def activation_bytes(cls, recipe: Recipe) -> float:
        """Estimate the peak GPU memory of scoring one clip, without the weights."""
        return 0.0

    @classmethod
    def is_needed(cls, recipe: Recipe) -> bool:
        """Return whether the reward decides anything in a recipe. If not, its model is neither fetched nor loaded."""
        return bool(recipe.hpo.steps and (recipe.selection.dynamic_pairs or recipe.selection.reward_pairs))

    @classmethod
    def location(cls, recipe: Recipe) -> tuple[str, str]:
        """Return the recipe key that names the model, and the model's location."""
        return f"{EXTRA_MODELS}{cls.name}", recipe.rewards.extra_models.get(cls.name, cls.model)

    @classmethod
    def pool(cls, recipe: Recipe) -> Pool:
        """Return the resources of one scoring process."""
        given = recipe.resources.extra.get(cls.name)
        return Pool(cpus=cls.cpus, gpus=cls.gpus).model_copy(update=given.model_dump() if given else {})

    @property
    def folder(self) -> Path:
        """The model's local folder. A remote model is downloaded on first use."""
        from magicid.models.locations import resolve  # Importing it here avoids a cycle.

        return resolve(self.location(self.recipe)[1])

    def apply(self, clip: ScoredClip, frames: Frames, fps: int, rates_still_copy: bool = False) -> ScoredClip:
        """Return the clip with this reward, and if asked with its still copy's. Raises RewardError or StorageError."""
        score = self._finite_score(frames.copy(), clip.prompt, fps)  # The other rewards read the same frames.
        clip = replace(clip, extra_rewards={**clip.extra_rewards, self.name: score})
        if not (clip.still_uri and rates_still_copy):
            return clip
        score = self._finite_score(still_frames(frames), clip.prompt, fps)
        return replace(clip, still_extra_rewards={**clip.still_extra_rewards, self.name: score})

    def _finite_score(self, frames: Frames, prompt: str, fps: int) -> float:
        return float(self._finite_result("score", lambda: float(self.score(frames, prompt, fps))))

    @classmethod
    def _finite_result(cls, method: str, call: Callable[[], ArrayLike]) -> NDArray[np.float64]:
        """Call one of the subclass's methods. Raises RewardError if it fails or returns a number that is not finite."""
        action = f"check its `{method}` method"
        try:
            values = np.asarray(call(), np.float64)
        except StorageError:
            raise  # An outage is not the clip's fault.
        except Exception as error:
            raise RewardError(f"the reward {cls.name} failed: {cause(error)}", action) from error
        if (wrong := values[~np.isfinite(values)]).size:
            raise RewardError(f"the reward {cls.name} returned {wrong[0]} instead of a finite number", action)
        return values


def load_face_models(recipe: Recipe, device: str, threads: int) -> IdentityReward:
    """Load the face detector and the recogniser of `rewards.identity`. Raises MagicIDError if they are unusable."""
    from magicid.models.locations import resolve
    from magicid.rewards.identity import IdentityReward

    return IdentityReward.from_pretrained(
        resolve(recipe.rewards.identity),
        detection_size=recipe.rewards.detection_size,
        detection_threshold=recipe.identities.detection_threshold,
        device=device,
        threads=threads,
    )
