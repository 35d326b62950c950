"""Compares the MP4s that users receive with the job's nearly lossless clips.

    python -m benchmarks.bench_delivery

In the chain, a stand-in model only pans its first frame, so all loss after eight clips comes from the encoder.
"""

from __future__ import annotations

import cv2
import numpy as np

from benchmarks.bench_mp4 import footage, timed
from magicid.clips.mp4 import Frames, decode_mp4, encode_mp4
from magicid.videos.encoding import encode_for_delivery
from magicid.videos.joining import Encoder, read_tail

ENCODERS: dict[str, Encoder] = {"job": encode_mp4, "delivery": encode_for_delivery}
REPEATS = 5


def with_grain(frames: Frames, deviation: float) -> Frames:
    """Return frames (F, H, W, 3) with Gaussian noise of this standard deviation, in levels of 255."""
    random = np.random.default_rng(0)
    shape = (*frames.shape[1:3], 1)
    return np.stack([(frame + random.normal(0, deviation, shape)).clip(0, 255).astype(np.uint8) for frame in frames])


def chain_psnr(first_frame: np.ndarray, fps: int, encode: Encoder) -> float:
    """Return the PSNR in dB of the last frame of eight clips, each of which pans the end of the one before."""
    frame = first_frame
    expected = first_frame
    shifts = range(2, 27, 3)
    for _ in range(8):
        frame = read_tail(encode(np.stack([np.roll(frame, shift, 1) for shift in shifts]), fps)).last_frame
        expected = np.roll(expected, shifts[-1], 1)
    return cv2.PSNR(frame, expected)


def main() -> None:
    """Print one row for each clip and encoder, with the least CPU time of several alternating attempts."""
    cv2.setNumThreads(1)
    print("| Clip | Encoder | Encoding, s | MB | PSNR, dB | PSNR after eight clips, dB |")
    print("|---|---|---:|---:|---:|---:|")
    for height, width, fps, grain in ((480, 832, 16, 0), (704, 1280, 24, 0), (704, 1280, 24, 4)):
        frames = with_grain(footage(height, width), grain)
        attempts = [{name: timed(encode, frames, fps) for name, encode in ENCODERS.items()} for _ in range(REPEATS)]
        for name, encode in ENCODERS.items():
            video, seconds = min((attempt[name] for attempt in attempts), key=lambda result: result[1])
            print(
                f"| {height}p{', grainy' if grain else ''} | {name} | {seconds:.2f} | {len(video) / 1e6:.1f} | "
                f"{cv2.PSNR(frames, decode_mp4(video)[0]):.1f} | {chain_psnr(frames[0], fps, encode):.1f} |"
            )


if __name__ == "__main__":
    main()
