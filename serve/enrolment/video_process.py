"""Runs the decoder for one uploaded video in a short-lived process, so that no file can crash or exhaust the API.

The process inherits the open video and no secret from the environment. It limits its own resources before it reads the
video, and it ends if the API dies. Its result is JSON, whose stills the API checks like any other upload.
"""

from __future__ import annotations

import asyncio
import logging
import os
import pickle
import subprocess
import sys
from dataclasses import dataclass, field
from typing import IO

from pydantic import BaseModel, ConfigDict

from magicid.errors import MagicIDError
from magicid.models.locations import resolve
from magicid.recipe import Recipe
from serve.enrolment.photo_check import PhotoCheckUnavailable

CPU_LIMIT_S = 240
TIME_LIMIT_S = 360
MEMORY_LIMIT_BYTES = 3 << 30
_INHERITED_VARIABLES = ("PATH", "HOME", "LANG", "LD_LIBRARY_PATH", "TMPDIR")
_THREAD_VARIABLES = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "OPENCV_FOR_THREADS_NUM")
_LOGGED_BYTES = 500
_log = logging.getLogger("magicid.serve")


@dataclass(frozen=True)
class Task:
    """The decoder's input: the video's file descriptor, the recipe, the folder of its face models, and the limits."""

    descriptor: int
    recipe: Recipe
    face_models: str
    cpu_limit_s: int
    time_limit_s: int
    memory_limit_bytes: int
    api_pid: int = field(default_factory=os.getpid)


class Extraction(BaseModel):
    """The decoder's result.

    Attributes:
        stills: JPEG files by their time in the video, in milliseconds. They are ordered so that even the first few
            cover the head's poses.
        code: A key of `video_rules.MESSAGES`, which is advice if there are stills and a rejection otherwise, or "".
        further_advice: The codes of the advice that is less important than `code`.
    """

    model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")

    stills: dict[int, bytes] = {}
    code: str = ""
    further_advice: list[str] = []


async def extract_stills(video: IO[bytes], recipe: Recipe) -> Extraction:
    """Choose the stills of an untrusted video. Cancelling this call ends the process.

    Args:
        video: An open file, which needs no name.

    Raises:
        PhotoCheckUnavailable: The process could not start or load the face models, or the node is too busy.
    """
    try:
        folder = await asyncio.to_thread(resolve, recipe.rewards.identity)
        process = _start(video)
    except (MagicIDError, OSError) as error:
        raise _unavailable(str(error)) from error
    task = Task(video.fileno(), recipe, str(folder), CPU_LIMIT_S, TIME_LIMIT_S, MEMORY_LIMIT_BYTES)
    try:
        output, errors = await asyncio.to_thread(_run, process, task)
    finally:
        process.kill()
    if process.returncode == 0:
        return Extraction.model_validate_json(output.splitlines()[-1])  # A library may have printed before.
    cause = f"exit status {process.returncode}, {errors[-_LOGGED_BYTES:].decode(errors='replace')!r}"
    if process.returncode > 0:  # A crash or the CPU limit ends the process with a signal instead.
        raise _unavailable(cause)
    _log.warning("the video decoder crashed or reached a limit: %s", cause)
    return Extraction(code="video_too_complex")


def _start(video: IO[bytes]) -> subprocess.Popen[bytes]:
    environment = {name: os.environ[name] for name in _INHERITED_VARIABLES if name in os.environ}
    environment |= dict.fromkeys(_THREAD_VARIABLES, "1")
    environment["PYTHONPATH"] = os.pathsep.join(sys.path)
    command = [sys.executable, "-m", "serve.enrolment.video_decoder"]
    # uvloop's own subprocesses would fork the whole API, with Ray's threads.
    return subprocess.Popen(
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        pass_fds=[video.fileno()],
        env=environment,
    )


def _run(process: subprocess.Popen[bytes], task: Task) -> tuple[bytes, bytes]:
    with process:
        try:
            return process.communicate(pickle.dumps(task), timeout=task.time_limit_s)
        except subprocess.TimeoutExpired:
            process.kill()
            # A demanding video reaches the CPU limit first, so this one may succeed later.
            raise _unavailable(f"it got too little CPU time to finish within {task.time_limit_s} s") from None


def _unavailable(cause: str) -> PhotoCheckUnavailable:
    _log.warning("the video decoder is unavailable: %s", cause)
    return PhotoCheckUnavailable("videos cannot be processed at the moment", "retry the upload, or upload photos")
