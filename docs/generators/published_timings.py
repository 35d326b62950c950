"""Published timings of video models on GPUs, beside the plan's estimates. They set the shares in `cards.py`."""

from __future__ import annotations

from dataclasses import dataclass

from docs.generators.formatting import table
from magicid import recipe as recipes
from magicid.operations.planning.cards import CARDS
from magicid.operations.planning.costs import Costs, training_flops
from magicid.operations.planning.sizes import published_sizes

WAN_21 = "[Wan 2.1](https://github.com/Wan-Video/Wan2.1)"
WAN_22 = "[Wan 2.2](https://github.com/Wan-Video/Wan2.2)"
XDIT = "[xDiT](https://github.com/xdit-project/xDiT)"
LIGHTX2V = "[LightX2V](https://github.com/ModelTC/LightX2V)"
SIMPLE_TUNER = "[SimpleTuner](https://github.com/bghira/SimpleTuner)"


@dataclass(frozen=True)
class Timing:
    """One published timing.

    Attributes:
        recipe: the shipped recipe with the same model.
        clip: frames, height and width.
        passes: the forward passes, or 0 for a training step with gradient checkpointing.
        sets_share: whether the GPU's share was chosen to match this timing.
    """

    work: str
    gpu: str
    published_s: float
    source: str
    recipe: str
    clip: tuple[int, int, int]
    passes: int
    sets_share: bool = True

    def planned_s(self) -> float:
        """Return the plan's seconds for this work. A whole video includes its decoding."""
        settings = recipes.load(
            self.recipe, dict(zip(("sampling.frames", "sampling.height", "sampling.width"), self.clip))
        )
        costs = Costs(settings, published_sizes(settings))
        flops = self.passes * costs.forward().total or training_flops(costs.forward(), checkpointing=True)
        if self.passes > 2:
            flops += costs.decoding() / costs.vae_speed()
        card = CARDS[self.gpu]
        return flops / (card.share * card.tflops * 1e12)


TIMINGS = [
    Timing("Wan 14B video, 720p", "h100", 1837.9, WAN_21, "wan-480p", (81, 720, 1280), 100),
    Timing("Wan A14B video, 480p", "h100", 326.9, WAN_22, "wan22-480p", (81, 480, 832), 80),
    Timing("HunyuanVideo video, 720p", "h100", 1904.1, XDIT, "hunyuan-480p", (129, 720, 1280), 50, sets_share=False),
    Timing("Wan 14B image-to-video step", "h100", 9.77, LIGHTX2V, "wan-480p", (81, 480, 832), 2, sets_share=False),
    Timing("Wan 14B LoRA step", "h100", 7.16, SIMPLE_TUNER, "wan-480p", (81, 480, 480), 0, sets_share=False),
    Timing("Wan 1.3B LoRA step", "h100", 2.1, SIMPLE_TUNER, "wan-trial", (81, 480, 480), 0, sets_share=False),
    Timing("Wan 14B video, 720p", "a100", 3342.6, WAN_21, "wan-480p", (81, 720, 1280), 100),
    Timing("Wan A14B video, 480p", "a100", 785.7, WAN_22, "wan22-480p", (81, 480, 832), 80),
    Timing("Wan 14B LoRA step", "l40s", 21.77, SIMPLE_TUNER, "wan-480p", (81, 480, 480), 0),
    Timing("Wan 5B video, 704p", "rtx4090", 534.7, WAN_22, "wan22-5b", (121, 704, 1280), 100),
    Timing("Wan 1.3B video, 480p", "rtx4090", 261.4, WAN_21, "wan-trial", (81, 480, 832), 100),
]


def comparison() -> str:
    """Return the table of the published and the planned seconds."""
    rows = [
        [
            timing.work,
            CARDS[timing.gpu].title,
            timing.source,
            "yes" if timing.sets_share else "no",
            *(
                f"{seconds:,.0f}" if seconds >= 100 else f"{seconds:.1f}"
                for seconds in (timing.published_s, timing.planned_s())
            ),
        ]
        for timing in TIMINGS
    ]
    return table(["Work", "GPU", "Source", "Set the share", "Published, s", "Plan, s"], rows, left=4)
