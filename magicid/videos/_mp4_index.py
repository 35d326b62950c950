"""Moves an MP4 file's index to its start, so that a player can begin before the download ends."""

from __future__ import annotations

import io
import tempfile
from pathlib import Path

import av

from magicid.videos.h264_levels import with_sufficient_level


def with_index_first(video: bytes, fps: int) -> bytes:
    # The muxer reopens its output by name to move the index.
    with av.open(io.BytesIO(video), "r") as source, tempfile.NamedTemporaryFile(suffix=".mp4") as file:
        packets = [packet for packet in source.demux(video=0) if packet.size]  # The last one only marks the end.
        with av.open(file.name, "w", format="mp4", options={"movflags": "faststart"}) as target:
            stream = target.add_stream_from_template(source.streams.video[0])
            codec = stream.codec_context
            codec.extradata = with_sufficient_level(codec.extradata or b"", [packet.size for packet in packets], fps)
            for packet in packets:
                packet.stream = stream
                target.mux(packet)
        return Path(file.name).read_bytes()
