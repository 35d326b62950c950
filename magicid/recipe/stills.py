"""The recipe section for the stills that show the progress of supervised fine-tuning (SFT)."""

from __future__ import annotations

from pydantic import Field

from magicid.recipe.section import Section

# They ask for a large face, but not for one that fills the frame, which face detectors miss. Their places and light
# differ from those of most photos, so an adapter that only copies its photos does not pass for one that knows the face.
_PROMPTS = [
    "A head-and-shoulders portrait of a {class_word} who looks at the camera in a library, in soft window light",
    "A medium close-up of a {class_word} who faces the camera on a harbour pier, on an overcast day",
    "A head-and-shoulders portrait of a {class_word} who smiles slightly at the camera in a greenhouse",
    "A medium close-up of a {class_word} who looks at the camera in a bright railway station",
]


class Stills(Section):
    """Single frames that the adapter generates during SFT. They do not change the adapter."""

    times: int = Field(
        0,
        ge=0,
        description="How often stills are generated, at even intervals that end with SFT's last step. 0 generates "
        "none, which also turns `sft.min_likeness` off.",
    )
    baseline: bool = Field(
        False,
        description="Also generate stills at step 0, before any training. `sft.min_likeness` then applies to the gain "
        "over them.",
    )
    count: int = Field(2, ge=1, description="Number of stills at each interval.")
    steps: int = Field(0, ge=0, description="Denoising steps of a still. 0 uses `sampling.steps`.")
    frames: int = Field(
        1,
        ge=1,
        description="Number of frames that are sampled for a still, which is the first of them. Raise it for a model "
        "that cannot generate single frames.",
    )
    prompts: list[str] = Field(
        _PROMPTS,
        min_length=1,
        description="The stills' prompts, which are used in turn, each time with another seed. They should show a "
        "large face. The default is four portraits in different places.",
    )
    export: bool = Field(
        False,
        description="Also send the images to loggers that write outside the run directory, where deleting a person "
        "does not remove them. If false, such loggers get only the scores.",
    )

    def due_steps(self, sft_steps: int) -> list[int]:
        """Return the ascending steps after which an SFT of `sft_steps` steps generates stills."""
        first = 0 if self.baseline and self.times else 1
        return sorted({-(-sft_steps * number // self.times) for number in range(first, self.times + 1)})
