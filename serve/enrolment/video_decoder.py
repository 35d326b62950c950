"""Chooses frames (stills) of a person's uploaded video to serve as their training photos.

The video is untrusted, so `video_process` starts this program as a separate process, which limits its own resources. It
reads a pickled `Task` from standard input, and prints an `Extraction` as JSON, with the stills or a rejection's code.
"""

from __future__ import annotations

import math
import os
import pickle
import resource
import signal
import sys
import threading
import time
from collections.abc import Iterable, Sequence
from typing import IO, TYPE_CHECKING

import av
import numpy as np
import psutil
from numpy.typing import NDArray

from magicid.errors import MagicIDError, PhotoError
from magicid.people.images.photo_formats import VIDEO, format_of
from magicid.people.video_stills import _video_files
from magicid.recipe import Recipe
from serve.enrolment.video_process import Extraction, Task
from serve.enrolment.video_rules import MAX_FRAMES, MAX_SECONDS, MAX_SIDE_PX, MESSAGES

if TYPE_CHECKING:
    from magicid.people.video_stills._still_choice import Frame

_DECODERS = ("h264", "hevc", "vp8", "vp9", "libdav1d")
_CONTAINER_OPTIONS = {
    "format_whitelist": "mov,matroska",  # These two demuxers also read MP4 and WebM.
    "codec_whitelist": ",".join(_DECODERS),  # Opening a file would otherwise run the decoders of all its streams.
    "protocol_whitelist": "none",  # The video is already open, so FFmpeg needs no way to open a file or a URL.
}
_DECODER_OPTIONS = {"max_pixels": str(MAX_SIDE_PX**2), "threads": "1"}  # A stream can outgrow its declared size.
_MAX_DECODED_PIXELS = 1200 * 1920 * 1080  # Beyond this, the samples are taken nearer to their keyframes.
_SIGNATURE_BYTES = 256
_MEMORY_POLL_S = 0.05
_API_POLL_S = 0.2
# A video is dark if even the brightest parts of the picture and of the face are. The level is an estimate.
_BRIGHTEST_QUANTILE = 0.98
_DARK_LEVEL = 80  # of 255


def extract(file: IO[bytes], recipe: Recipe, face_models: str) -> Extraction:
    """Choose a video's stills as `magicid identities frames` does. Raises RewardError if a face model fails."""
    file.seek(0)
    start = file.read(_SIGNATURE_BYTES)
    if not start:
        return Extraction(code="empty_file")
    source = _video_files.VideoSource("the video", file, _CONTAINER_OPTIONS, _DECODER_OPTIONS, _MAX_DECODED_PIXELS)
    try:
        if code := _broken_rule(source):
            return Extraction(code=code)
        frames = _video_files.sample_source(source, _video_files.SAMPLED_FRAMES, warn=lambda _: None)
    except _video_files.NoVideoStream:
        return Extraction(code="unsupported_format")
    except (MagicIDError, av.FFmpegError, OSError) as error:
        if isinstance(error.__cause__ or error, MemoryError):
            return Extraction(code="video_too_complex")
        is_allowed_container = format_of(start) is VIDEO and not start.startswith(b"RIFF")
        return Extraction(code="corrupt_file" if is_allowed_container else "unsupported_format")
    return _choose_stills(frames, recipe, face_models)


def _broken_rule(source: _video_files.VideoSource) -> str:
    """Return the code that rejects a video by its header and timestamps, or "" if it may be decoded."""
    with source.open() as (container, stream):
        if stream.codec_context.name not in _DECODERS:
            return "unsupported_format"
        if max(stream.codec_context.width, stream.codec_context.height) > MAX_SIDE_PX:
            return "too_many_pixels"
        # A browser's recording declares no duration, and another file may declare a wrong one.
        first_s = math.inf
        last_s = -math.inf
        packets = (packet for packet in _video_files.read_packets(container) if packet.stream is stream)
        for count, packet in enumerate(packets, start=1):
            if packet.pts is not None and not packet.is_discard:
                seconds = float(packet.pts * packet.time_base)
                first_s = min(first_s, seconds)
                last_s = max(last_s, seconds)
            if last_s - first_s > MAX_SECONDS or count > MAX_FRAMES:
                return "video_too_long"
    return ""


def _choose_stills(frames: dict[float, NDArray[np.uint8]], recipe: Recipe, face_models: str) -> Extraction:
    # These imports take longer than the rejection of a file.
    from magicid.people.video_stills._video_photos import MAX_STILLS, select_frames
    from serve.enrolment.photo_check import load_face_models

    limits = recipe.identities
    try:
        selection = select_frames(
            frames, min(MAX_STILLS, limits.max_photos), recipe, load_face_models(recipe, face_models)
        )
    except PhotoError as error:
        if error.code == "no_face" and _is_dark(frames.values(), faces=[]):  # More light would not cure another code.
            return Extraction(code="too_dark")
        return Extraction(code=error.code if error.code in MESSAGES else "video_too_complex")

    # The endpoint cannot know which of several people has consented.
    sightings = selection.sightings
    if sightings.is_crowded:
        return Extraction(code="several_faces")
    is_dark = _is_dark(frames.values(), sightings.person)
    if sightings.has_two_people:  # Noise can make one person look like two.
        return Extraction(code="too_dark" if is_dark else "mixed_people")

    findings = {
        "too_dark": is_dark,
        "low_resolution": selection.is_small,
        "too_few_stills": selection.distinct < limits.min_photos,
        "head_not_turned": not selection.turns_both_ways,
        "stills_alike": selection.is_alike,
    }
    advice = [code for code, applies in findings.items() if applies]
    stills = {round(1000 * frame.seconds): frame.jpeg for frame in selection.ranked}
    return Extraction(stills=stills, code=advice[0] if advice else "", further_advice=advice[1:])


def _is_dark(frames: Iterable[NDArray[np.uint8]], faces: Sequence[Frame]) -> bool:
    """Return whether the light is too weak. Dark skin before a dark wall fills a well-lit picture, except the eyes."""
    picture_level = np.median([np.quantile(pixels[::8, ::8], _BRIGHTEST_QUANTILE) for pixels in frames])
    face_level = np.median([face.highlight for face in faces]) if faces else 0
    return bool(max(picture_level, face_level) < _DARK_LEVEL)


def _limit_resources(task: Task) -> None:
    signal.alarm(task.time_limit_s)
    limits = {
        resource.RLIMIT_CPU: task.cpu_limit_s,
        resource.RLIMIT_CORE: 0,  # A core dump would keep parts of the video.
    }
    if sys.platform == "linux":
        limits[resource.RLIMIT_DATA] = task.memory_limit_bytes
    else:  # macOS does not apply that limit to mapped memory, which large allocations use.
        threading.Thread(target=_watch_memory, args=(task.memory_limit_bytes,), daemon=True).start()
    for kind, limit in limits.items():
        _, inherited = resource.getrlimit(kind)
        lowest = limit if inherited == resource.RLIM_INFINITY else min(limit, inherited)
        resource.setrlimit(kind, (lowest, lowest))


def _watch_memory(limit_bytes: int) -> None:
    """Kill this process once its resident memory exceeds the limit. The API then rejects the video."""
    process = psutil.Process()
    while process.memory_info().rss <= limit_bytes:
        time.sleep(_MEMORY_POLL_S)
    os.kill(process.pid, signal.SIGKILL)


def _watch_api(api_pid: int) -> None:
    """Kill this process once the API has died, which frees the video. An orphan gets another parent."""
    while os.getppid() == api_pid:
        time.sleep(_API_POLL_S)
    os.kill(os.getpid(), signal.SIGKILL)


def main() -> None:
    """Run one task within its limits."""
    task: Task = pickle.load(sys.stdin.buffer)  # It comes from the API, and holds nothing from the client.
    threading.Thread(target=_watch_api, args=(task.api_pid,), daemon=True).start()
    _limit_resources(task)
    try:
        with open(task.descriptor, "rb") as video:
            result = extract(video, task.recipe, task.face_models)
    except MemoryError:
        result = Extraction(code="video_too_complex")
    sys.stdout.write(f"\n{result.model_dump_json()}\n")


if __name__ == "__main__":
    main()
