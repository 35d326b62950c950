"""Rewards as another package would declare them."""

from magicid.rewards.base import Reward


class Brightness(Reward):
    """It misbehaves as its prompt says, and always overwrites its input."""

    name = "brightness_v2"
    tolerance = 0.1

    def score(self, frames, prompt, fps):
        mean = frames.mean()
        frames[:] = 0
        return {"p": mean, "nan": float("nan"), "inf": float("inf"), "none": None}[prompt]


class Aesthetics(Brightness):
    name = "aesthetics"
    model = "hf://example/aesthetics"
    cpus = 3
    gpus = 0.1
    parameters = 8 * 2**30
    parameter_bytes = 2

    def setup(self):
        (self.folder / "head.json").read_text()
