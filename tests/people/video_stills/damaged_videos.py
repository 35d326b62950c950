"""Damages a video file."""

from __future__ import annotations

import av


def zero_packet(path, number):
    with av.open(path) as container:
        position, size = [(packet.pos, packet.size) for packet in container.demux(video=0)][number]
    with path.open("r+b") as file:
        file.seek(position)
        file.write(bytes(size))
