"""Selfie videos of face-world people, for tests and benchmarks."""

from __future__ import annotations

import functools
import io
from fractions import Fraction

import av
import numpy as np

from magicid.world import language, renderer
from magicid.world import motion_paths as pose

_CLOCK = Fraction(1, 600)
_QUICK = {
    "libx264": {"preset": "ultrafast", "crf": "12"},
    "libx265": {"preset": "ultrafast", "crf": "12", "x265-params": "log-level=none:pools=none"},
    "libvpx": {"deadline": "realtime", "crf": "4", "qmax": "8", "b": "2M"},
    "libvpx-vp9": {"deadline": "realtime", "crf": "8"},
}


def render_selfie(look, frames: int, size: int = 96, *, turn: float = 0.45, blinks=()) -> np.ndarray:
    """Return RGB frames (T, size, size, 3) of a person who talks and turns their head to both sides, in one room.

    `turn` is the largest yaw, of which 1 is the renderer's limit. The eyes are closed in the frames in `blinks`.
    """
    phase = 2 * np.pi * np.arange(frames) / frames
    path = np.zeros((frames, len(pose.POSE)), np.float32)
    path[:, pose.YAW] = turn * np.sin(phase)
    path[:, pose.X] = 0.5 + 0.03 * np.cos(phase)
    path[:, pose.Y] = 0.49 + 0.015 * np.sin(2 * phase)
    path[:, pose.PITCH] = 0.2 * np.cos(2 * phase)
    path[:, pose.ROLL] = 0.06 * np.sin(3 * phase)
    path[:, pose.SCALE] = 1.06
    path[:, pose.MOUTH] = (0.5 * np.sin(7 * phase)).clip(0)
    path[:, pose.SMILE] = 0.55
    path[:, pose.EYES] = 1
    path[list(blinks), pose.EYES] = 0
    office = language.PLACES.index("office")
    return renderer.render_clips(
        look, [language.STILL], [office], [0], frames=frames, size=size, poses=path[None]
    ).frames[0]


@functools.cache
def selfie(person: int = 0) -> np.ndarray:
    """Return six frames of one of two people."""
    return render_selfie(renderer.sample_people(2, seed=6)[person], 6)


def encode(
    frames, container="mp4", codec="libx264", *, seconds=None, muxer=None, prepare=lambda stream: None, **options
) -> bytes:
    """Encode RGB frames at the times in `seconds`, or one per second. An MP4 or MOV has sound, and its index last."""
    file = io.BytesIO()
    with av.open(file, "w", container, container_options=muxer) as output:
        stream = output.add_stream(codec, rate=30, time_base=_CLOCK, options=_QUICK.get(codec, {}) | options)
        stream.codec_context.height, stream.codec_context.width = frames[0].shape[:2]
        prepare(stream)
        if container in ("mp4", "mov"):
            sound = output.add_stream("aac", rate=8000, layout="mono")
            silence = av.AudioFrame.from_ndarray(np.zeros((1, 8000), np.float32), "fltp", "mono")
            silence.rate = 8000
            output.mux([*sound.encode(silence), *sound.encode()])
        for time_s, pixels in zip(range(len(frames)) if seconds is None else seconds, frames):
            frame = av.VideoFrame.from_ndarray(np.ascontiguousarray(pixels), format="rgb24")
            frame.time_base = _CLOCK
            frame.pts = round(time_s / _CLOCK)
            output.mux(stream.encode(frame))
        output.mux(stream.encode())
    return file.getvalue()
