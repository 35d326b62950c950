"""A reward whose effect is easy to see: it prefers blue clothes in a portrait."""

from magicid.rewards.base import Frames, Reward


class BlueClothes(Reward):
    """Rates how much bluer than red the middle of the frames' lower edge is, from -255 to 255."""

    name = "blue_clothes"
    min_difference = 2.0

    def setup(self, share: float = 0.08) -> None:
        """Look at this share of the frames' height."""
        self.share = share

    def score(self, frames: Frames, prompt: str, fps: int) -> float:
        """Return the mean over the uint8 RGB frames (F, H, W, 3)."""
        _, height, width, _ = frames.shape
        clothes = frames[:, int(height * (1 - self.share)) :, width // 3 : 2 * width // 3]
        return float(clothes[..., 2].mean() - clothes[..., 0].mean())
