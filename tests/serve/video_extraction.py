"""Takes the stills from a video as the endpoint's decoder does."""

from __future__ import annotations

import io

from magicid import recipe
from magicid.models.locations import resolve
from serve.enrolment import video_decoder

RECIPE = recipe.load("face-world")


def extract(data):
    return video_decoder.extract(io.BytesIO(data), RECIPE, str(resolve(RECIPE.rewards.identity)))
