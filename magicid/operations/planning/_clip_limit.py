"""Computes how long a process may take to generate one clip before it is ended.

The recipe's `fleet.clip_limit_s` is raised for a larger clip and for a slow GPU.
"""

from __future__ import annotations

from magicid.operations.planning import cards
from magicid.operations.planning._video_cost import sampling_of
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.detection import local_gpus
from magicid.operations.planning.plan import SHARE
from magicid.operations.planning.sizes import published_sizes
from magicid.operations.planning.video_time import video_time
from magicid.recipe import Quality, Recipe
from magicid.videos._generation.request import VideoRequest

_MARGIN = 3  # The estimate is not measured, and leaves out steering and offloading.


class ClipLimit:
    """The time limits of a process that generates on `device`. An unknown GPU counts as the slowest known one."""

    def __init__(self, recipe: Recipe, device: str) -> None:
        self._recipe = recipe
        slowest = min(cards.CARDS.values(), key=lambda card: card.tflops)
        gpus = local_gpus() if str(device).startswith("cuda") else []
        models = [cards.match_device_name(gpu.name) or slowest for gpu in gpus]
        # A time limit does not count on a higher fraction of the peak speed than an H100's (`SHARE`).
        self._speed = 1e12 * min((min(SHARE, card.share) * card.tflops for card in models), default=0.0)

    def seconds(self, request: VideoRequest | None = None) -> float:
        """Return the limit for one clip of a request, or by default of the recipe. 0 means no limit."""
        recipe = self._recipe
        if not recipe.fleet.clip_limit_s:
            return 0.0
        costs = usual = Costs(recipe, published_sizes(recipe))
        quality: Quality = "standard"
        if request:
            costs = usual._with_sampling(sampling_of(request))
            quality = request.quality
        relative_work = costs.video(quality) / usual.video("standard")
        estimate_s = video_time(costs, quality, self._speed).total if self._speed else 0.0
        return max(recipe.fleet.clip_limit_s * max(1.0, relative_work), _MARGIN * estimate_s)
