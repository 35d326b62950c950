"""Runs two clips at once in a GPU process, so that one is encoded and scored while the next is denoised.

    thread 1   denoise A │ encode, decode, score A │ wait      │ denoise C │ ...
    thread 2   wait      │ denoise B                           │ encode, decode, score B │ ...

One thread carries a clip through all of the process's stages, so at most two clips are in memory. Each stage's model
serves one clip at a time, and the process reserves the sum of its stages' GPU shares, so their peaks may coincide.
"""

from __future__ import annotations

import functools
import logging
import sys
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, nullcontext

from magicid.errors import GpuMemoryError
from magicid.recipe import Recipe
from magicid.runs.attempts import Attempts, clip_key
from magicid.runs.directory import Run
from magicid.schema import Clip, ScoredClip

CLIPS_AT_ONCE = 2
RunStages = Callable[[Clip, Callable[[], None]], list[ScoredClip]]
_log = logging.getLogger(__name__)


def overlaps(recipe: Recipe, gpus: float) -> bool:
    """Return whether a process with this GPU share runs two clips at once.

    It does not if one clip could make the other fail permanently: a crash costs both an attempt, and a limit on host
    memory stops whichever allocates next.
    """
    return gpus > 0 and recipe.repository.attempts > 1 and not recipe.fleet.memory_limit_gib


def own_stream(device: str) -> Callable[[], AbstractContextManager[object]]:
    """Return a function that opens a context in which a loaded model runs on a CUDA stream of its own.

    On the default stream, each of a scorer's many copies would wait for all kernels that the generator has queued.
    """
    torch = sys.modules.get("torch")
    if device != "cuda" or torch is None or not torch.cuda.is_available():
        return nullcontext
    stream = torch.cuda.Stream()
    stream.wait_stream(torch.cuda.current_stream())  # which loaded the weights
    return functools.partial(torch.cuda.stream, stream)


class Overlap:
    """Starts clips in order on two threads. Concurrent calls of `map` continue the overlap from block to block.

    A clip that was running when a process died is retried alone, so that only the clip at fault uses up its attempts.
    If the GPU runs out of memory, that clip and all later ones run alone.

    Args:
        run_stages: takes a clip through the stages, and returns its row, or no row if the clip is skipped. It calls its
            second argument once the clip holds the first stage's model.
    """

    def __init__(self, run_stages: RunStages, run: Run, job: str) -> None:
        self._run_stages = run_stages
        self._attempts = Attempts(run, job, sys.maxsize)  # The stages enforce the limit.
        self._threads = ThreadPoolExecutor(CLIPS_AT_ONCE, thread_name_prefix="clip")
        self._starting = threading.Lock()  # Blocks do not interleave, because each may need another adapter.
        self._running: dict[str, Future[list[ScoredClip]]] = {}  # by clip id
        self._is_short_of_memory = False

    def map(self, clips: Sequence[Clip]) -> list[ScoredClip]:
        """Return the clips' rows in order. An error of `run_stages` is raised after the block's other clips end."""
        with self._starting:
            futures = [self._start(clip) for clip in clips]
        wait(futures)
        return [row for clip, future in zip(clips, futures) for row in self._result(clip, future)]

    def _start(self, clip: Clip) -> Future[list[ScoredClip]]:
        key = clip_key("Overlap", clip)
        is_alone = self._is_short_of_memory or self._attempts.count(key) > 0
        self._running = {clip_id: future for clip_id, future in self._running.items() if not future.done()}
        if is_alone or clip.clip_id in self._running:  # A base clip that several people need is generated once.
            wait(self._running.values())
        may_start_next = threading.Event()

        def run_stages() -> list[ScoredClip]:
            with self._attempts.trying(key):
                return self._run_stages(clip, (lambda: None) if is_alone else may_start_next.set)

        future = self._running[clip.clip_id] = self._threads.submit(run_stages)
        future.add_done_callback(lambda _: may_start_next.set())
        may_start_next.wait()
        return future

    def _result(self, clip: Clip, future: Future[list[ScoredClip]]) -> list[ScoredClip]:
        if isinstance(error := future.exception(), GpuMemoryError):
            _log.warning("this process continues with one clip at a time: %s", error.problem)
            self._is_short_of_memory = True
            with self._starting:
                future = self._start(clip)
        return future.result()
