"""Corrects the H.264 level that a video declares. x264 chooses it before it knows the bit rate of the whole video."""

from __future__ import annotations

from collections.abc import Sequence

# MaxBR in kbit/s by `level_idc`, from table A-1 of H.264. Every profile allows this rate, and buffers a second of it.
# A level is omitted if it allows no higher rate than the level below it.
_MAX_KBITS = {
    10: 64, 11: 192, 12: 384, 13: 768, 20: 2_000, 21: 4_000, 30: 10_000, 31: 14_000, 32: 20_000, 41: 50_000,
    50: 135_000, 51: 240_000, 61: 480_000, 62: 800_000,
}  # fmt: skip
_LEVEL_AT, _SPS_LEVEL_AT = 3, 11  # The offsets of `level_idc` in an MP4's `avcC` record and in its first parameter set.


def with_sufficient_level(avcc: bytes, frame_bytes: Sequence[int], fps: int) -> bytes:
    """Return an `avcC` record whose level allows the busiest second of frames with these compressed sizes."""
    window = min(fps, len(frame_bytes))
    peak_bytes = max(sum(frame_bytes[start : start + window]) for start in range(len(frame_bytes)))
    kbits = 8 * peak_bytes * fps / window / 1000
    needed = min((level for level, limit in _MAX_KBITS.items() if kbits <= limit), default=max(_MAX_KBITS))
    return _with_level(avcc, max(needed, avcc[_LEVEL_AT]))


def equal_but_for_level(avcc: bytes, other: bytes) -> bool:
    """Return whether two `avcC` records have the same coding parameters, so that their frames fit into one stream."""
    return len(avcc) == len(other) and _with_level(avcc, 0) == _with_level(other, 0)


def _with_level(avcc: bytes, level: int) -> bytes:
    changed = bytearray(avcc)
    changed[_LEVEL_AT] = changed[_SPS_LEVEL_AT] = level
    return bytes(changed)
