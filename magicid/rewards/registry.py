"""Lists a recipe's rewards: the built-in ones, followed by those that `rewards.extra` names.

Every function imports the extra rewards, and raises RewardError if one is not allowed, not installed or not valid. Code
that only reads a run takes their names from the stored rows instead, so that it works without their packages.
"""

from __future__ import annotations

import inspect
import re

from magicid.errors import MagicIDError, RewardError
from magicid.recipe import Recipe
from magicid.rewards.base import Reward
from magicid.rewards.built_in import BUILT_IN
from magicid.rewards.person import PersonReward
from magicid.schema import BASE_CLIP, STATIC_CLIP, TRAINED_CLIP
from magicid.utils import external
from magicid.utils.devices import device_name


def declared(recipe: Recipe) -> dict[str, type[Reward]]:
    """Return all of a recipe's rewards by name, including those that it does not need."""
    rewards: dict[str, type[Reward]] = {reward.name: reward for reward in BUILT_IN}
    unknown = {*recipe.rewards.extra_models, *recipe.rewards.extra_options, *recipe.resources.extra}
    for path in recipe.rewards.extra:
        reward = _load(path)
        if reward.name in (*rewards, "generator"):  # A reward's name is also the name of its pool.
            raise RewardError(f"the name {reward.name!r} of the reward {path} is taken", "give it another name")
        _check_options(reward, recipe)
        rewards[reward.name] = reward
        unknown.discard(reward.name)
    if unknown:
        raise RewardError(
            f"rewards.extra has no reward named {min(unknown)!r}",
            "add it, or correct the name under rewards.extra_models, rewards.extra_options or resources.extra",
        )
    return rewards


def needed(recipe: Recipe) -> list[type[Reward]]:
    """Return the rewards whose models a run of the recipe loads."""
    return [reward for reward in declared(recipe).values() if reward.is_needed(recipe)]


def extra(recipe: Recipe) -> list[type[Reward]]:
    """Return the needed rewards that come from other packages."""
    return [reward for reward in needed(recipe) if reward not in BUILT_IN]


def clip_kinds_by_reward(recipe: Recipe) -> dict[str, tuple[str, ...]]:
    """Map the name of each needed reward to the kinds of clip that it scores. Without HPO, no clip is scored."""
    return {reward.name: reward.kinds if recipe.hpo.steps else () for reward in needed(recipe)}


def tolerances(recipe: Recipe) -> dict[str, float]:
    """Return the `Reward.tolerance` of each extra reward, by name."""
    return {reward.name: reward.tolerance for reward in extra(recipe)}


def models(recipe: Recipe) -> dict[str, str]:
    """Return the location of each needed reward's model, by the reward's name."""
    return {reward.name: location for reward in needed(recipe) if (location := reward.location(recipe)[1])}


def load_error(reward: type[Reward], recipe: Recipe) -> MagicIDError | None:
    """Load a reward in this process, and return the error if that fails. A remote model is downloaded."""
    try:
        reward(recipe, device_name("auto") if reward.pool(recipe).gpus else "cpu")
    except MagicIDError as error:
        return error
    return None


def _check_options(reward: type[Reward], recipe: Recipe) -> None:
    signature = inspect.signature(reward.setup)
    try:
        signature.bind(None, **recipe.rewards.extra_options.get(reward.name, {}))
    except TypeError as error:
        known = ", ".join(list(signature.parameters)[1:]) or "no options"
        raise RewardError(
            f"the options of the reward {reward.name} do not fit: {error}",
            f"correct rewards.extra_options.{reward.name}; its `setup` method takes {known}",
        ) from error


def _load(path: str) -> type[Reward]:
    reward = external.REWARDS.load(path)
    if not (isinstance(reward, type) and issubclass(reward, Reward)):
        raise RewardError(f"{path} is not a subclass of magicid.rewards.base.Reward", "name the class itself")
    rules = {
        "a `name` of lower-case letters, digits and underscores": re.fullmatch(r"[a-z][a-z0-9_]*", reward.name),
        "BASE_CLIP and TRAINED_CLIP among its `kinds`": {BASE_CLIP, TRAINED_CLIP} <= {*reward.kinds},
        "`cpus` above 0, and `gpus` from 0 to 1": reward.cpus > 0 and 0 <= reward.gpus <= 1,
        "a `tolerance` of at least 0": reward.tolerance >= 0,
        "a `min_difference` of at least 0": reward.min_difference >= 0,
    }
    if issubclass(reward, PersonReward):
        rules |= {
            "a `features` method": reward.features is not PersonReward.features,
            "@staticmethod on `compare`": not inspect.isfunction(inspect.getattr_static(reward, "compare")),
            "STATIC_CLIP among its `kinds`": STATIC_CLIP in reward.kinds,
        }
    else:
        rules["a `score` method"] = reward.score is not Reward.score
    for rule, holds in rules.items():
        if not holds:
            raise RewardError(f"the reward {path} needs {rule}", "correct its class")
    return reward
