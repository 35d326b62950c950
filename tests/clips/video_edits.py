"""Edits videos as platforms and their users do, with the FFmpeg filters that PyAV includes."""

import io
from contextlib import suppress
from fractions import Fraction
from itertools import chain, islice

import av
import cv2
import numpy as np

from tests.real_faces import photo

FPS = 16
_CAPTION = ["drawbox=0:ih*0.8:iw:ih*0.2:black:fill", "drawbox=iw*0.1:ih*0.87:iw*0.8:ih*0.05:white:fill"]
_UPRIGHT = "crop='min(iw,trunc(ih*9/32)*2)':ih"
_BUTTONS = ["drawbox=24:70:64:64:red:fill", "drawbox=24:ih-120:iw-48:70:blue:fill"]
_FIT = "force_original_aspect_ratio=decrease:force_divisible_by=2"
_ON_PHONE = [f"scale=460:1000:{_FIT}", "pad=540:1200:(ow-iw)/2:(oh-ih)/2:white", *_BUTTONS]
_ON_DESKTOP = [f"scale=560:560:{_FIT}", "pad=1600:900:300:140:0x181818", "drawbox=0:0:240:900:0x303040:fill"]
_RESTART = "setpts=PTS-STARTPTS"
# Each edit has its filters and x264's constant rate factor.
COMMON_EDITS = {
    "CRF 23": ([], 23),
    "CRF 28": ([], 28),
    "CRF 32": ([], 32),
    "360p": (["scale=iw*0.75:-2"], 28),
    "720p": (["scale=iw*1.5:-2"], 28),
    "10% crop": (["crop=trunc(iw*0.45)*2:trunc(ih*0.45)*2:iw*0.03:ih*0.07"], 28),
    "9:16 crop": ([_UPRIGHT], 28),
    "1 s trim": (["trim=1.3:2.3", _RESTART], 28),
    "30 fps": (["fps=30"], 28),
    "caption": (_CAPTION, 28),
    "360p, CRF 32": (["scale=iw*0.75:-2"], 32),
    "all at once": (["trim=1:3", _RESTART, _UPRIGHT, "scale=540:960", "fps=30", *_CAPTION], 28),
}
SCREEN_EDITS = {
    "phone recording": (_ON_PHONE, 23),
    "phone screenshot": (["trim=start_frame=24:end_frame=25", *_ON_PHONE], 18),
    "desktop screenshot": (["trim=start_frame=24:end_frame=25", *_ON_DESKTOP], 18),
}
FURTHER_EDITS = {
    "mirrored": (["hflip"], 28),
    "portrait with bars": (["scale=540:-2", "pad=540:960:0:(oh-ih)/2"], 28),
    "greyscale": (["hue=s=0"], 28),
    "rotated by 2 degrees": (["rotate=2*PI/180"], 28),
    "stretched by 10%": (["scale=trunc(iw*0.55)*2:ih"], 28),
    "240p, CRF 36": (["scale=iw*0.5:-2"], 36),
}


def scene(count, height=480, width=832):
    """Return uint8 RGB frames (F, H, W, 3) that pan slowly across a photo of a person."""
    side = max(height, width) + 2 * count
    picture = cv2.resize(photo("b1"), (side, side), interpolation=cv2.INTER_CUBIC)
    top = (side - height) // 3
    return np.stack([picture[top : top + height, 2 * index : 2 * index + width] for index in range(count)])


def load_clip(path, width, height, count):
    """Return a video's first `count` frames at `FPS` as uint8 RGB (F, H, W, 3), scaled and cropped to fill the size."""
    fill = f"scale={width}:{height}:force_original_aspect_ratio=increase"
    with av.open(str(path)) as container:
        pictures = _filtered(container, [f"fps={FPS}", fill, f"crop={width}:{height}", "format=rgb24"])
        return np.stack([picture.to_ndarray() for picture in islice(pictures, count)])


def edited(mp4, filters, crf):
    """Return a copy of an MP4 that was filtered and re-encoded with x264's preset `veryfast`. It has no manifest."""
    copy = io.BytesIO()
    with av.open(io.BytesIO(mp4)) as source, av.open(copy, "w", format="mp4") as target:
        rates = [int(each.removeprefix("fps=")) for each in filters if each.startswith("fps=")]
        rate = rates[0] if rates else source.streams.video[0].average_rate
        stream = target.add_stream("libx264", rate=rate, options={"crf": str(crf), "preset": "veryfast"})
        stream.codec_context.thread_count = 1
        for index, picture in enumerate(_filtered(source, [*filters, "format=yuv420p"])):
            if index == 0:
                stream.codec_context.width = picture.width
                stream.codec_context.height = picture.height
                stream.codec_context.colorspace = picture.colorspace
            picture.pts = index
            picture.time_base = 1 / Fraction(rate)
            picture.pict_type = av.video.frame.PictureType.NONE  # The encoder chooses its own keyframes.
            target.mux(stream.encode(picture))
        target.mux(stream.encode())
    return copy.getvalue()


def _filtered(container, filters):
    stream = container.streams.video[0]
    graph = av.filter.Graph()
    source = graph.add_buffer(template=stream)
    nodes = [graph.add(*each.split("=", 1)) for each in filters]
    graph.link_nodes(source, *nodes, graph.add("buffersink")).configure()
    with suppress(av.EOFError):  # The graph has ended, which a trim does early.
        for picture in chain(container.decode(stream), [None]):
            graph.vpush(picture)
            with suppress(av.BlockingIOError):  # The graph needs the next picture.
                while True:
                    yield graph.vpull()
