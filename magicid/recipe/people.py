"""The recipe section for identities and their photos."""

from __future__ import annotations

from typing import Annotated

import pydantic
from pydantic import Field

from magicid.recipe.hashing import Hash, NotHashed, StoredIfUsed
from magicid.recipe.recognisers import Thresholds
from magicid.recipe.section import Section


class Identities(Section):
    """The consent requirement, and limits on reference photos."""

    require_consent: bool = Field(True, description="Exclude an identity whose manifest row has no consent reference.")

    min_photos: int = Field(3, ge=1, description="An identity with fewer usable photos is excluded.")
    max_photos: int = Field(20, ge=1, description="Maximum number of photos per identity. Further photos are skipped.")
    max_megabytes: float = Field(200, gt=0, description="Maximum size of one photo file, in MB.")
    max_megapixels: float = Field(
        120,
        gt=0,
        description="Maximum size of one decoded photo, in megapixels. Each takes 3 MB of memory, plus copies.",
    )
    min_face_px: int = Field(48, ge=8, description="Minimum length of the shorter side of the face box, in pixels.")
    detection_threshold: float = Field(0.5, gt=0, lt=1, description="Faces with a lower detection score are ignored.")
    outlier_similarity: float = Field(
        Thresholds.photo,
        ge=-1,
        le=1,
        description="A photo is skipped if the cosine similarity between its face and the person's other photos is "
        "below this. The report also warns about an adapter whose clips have a lower face similarity than this. "
        "If not given, it is the threshold of the recogniser in `rewards.identity`.",
    )
    caption_question: str = Field(
        "Describe this picture in one short sentence.",
        description="Question that `sft.auto_caption` and `magicid identities caption` ask the vision-language model "
        "about each photo. If it is empty, the caption is built from separate answers about the pose, clothes, "
        "background and light, which keeps the person's appearance out of it. The GPU recipes leave it empty.",
    )
    correct_captions: Annotated[bool, StoredIfUsed(), NotHashed(Hash.STUDY)] = Field(
        False,
        description="Remove a template's brackets and other tools' options from captions, instead of only warning. "
        "Also discard an answer to `caption_question` that has a name or a lasting trait, refuses or loops.",
    )
    skip_monochrome: Annotated[bool, StoredIfUsed(), NotHashed(Hash.STUDY)] = Field(
        False,
        description="Skip black-and-white and sepia photos if at least `min_photos` colour photos remain, instead of "
        "only warning.",
    )

    @pydantic.model_validator(mode="after")
    def _some_number_of_photos(self) -> Identities:
        if self.min_photos > self.max_photos:
            raise ValueError(f"min_photos = {self.min_photos} is more than max_photos = {self.max_photos}")
        return self
