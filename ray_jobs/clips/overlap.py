"""Runs two clips at once in a GPU process, so that one is encoded and scored while the next is denoised.

    thread 1   denoise A │ encode, decode, score A │ wait      │ denoise C │ ...
    thread 2   wait      │ denoise B                           │ encode, decode, score B │ ...

One thread carries a clip through all of the process's stages, so at most two clips are in memory. Each stage's model
serves one clip at a time, and the process reserves the sum of its stages' GPU shares, so their peaks may coincide.
"""

from __future__ import annotations

import contextvars
import functools
import logging
import sys
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, nullcontext

from magicid.errors import GpuMemoryError
from magicid.recipe import Recipe

CLIPS_AT_ONCE = 2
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


class Overlap[Item, Result]:
    """Starts clips in order on two threads. Concurrent calls of `map` continue the overlap from block to block.

    A clip that was running when a process died is retried alone, so that only the clip at fault uses up its attempts.
    If the GPU runs out of memory, that clip and all later ones run alone.

    Args:
        process: returns a clip's result. It calls its second argument once the clip holds the first model.
        name: returns a clip's name. Clips of the same name never run at once.
        has_crashed: returns whether a clip was running when a process died.
    """

    def __init__(
        self,
        process: Callable[[Item, Callable[[], None]], Result],
        name: Callable[[Item], str],
        has_crashed: Callable[[Item], bool],
    ) -> None:
        self._process = process
        self._name = name
        self._has_crashed = has_crashed
        self._threads = ThreadPoolExecutor(CLIPS_AT_ONCE, thread_name_prefix="clip")
        self._starting = threading.Lock()  # Blocks do not interleave, because each may need another adapter.
        self._running: dict[str, Future[Result]] = {}  # by name
        self._is_short_of_memory = False
        self._error: Exception | None = None

    def map(self, clips: Sequence[Item]) -> list[Result]:
        """Return the clips' results in order. After an error, the running clips end, and then it is raised."""
        with self._starting:
            futures = [self._start(clip) for clip in clips]
        wait(futures)
        return [self._result(clip, future) for clip, future in zip(clips, futures)]

    def _start(self, clip: Item) -> Future[Result]:
        is_alone = self._is_short_of_memory or self._has_crashed(clip)
        self._running = {name: future for name, future in self._running.items() if not future.done()}
        if is_alone or self._name(clip) in self._running:  # A base clip that several people need is generated once.
            wait(self._running.values())
        may_start_next = threading.Event()
        on_turn = (lambda: None) if is_alone else may_start_next.set
        future = self._threads.submit(contextvars.copy_context().run, self._run, clip, on_turn)  # for the referee
        self._running[self._name(clip)] = future
        future.add_done_callback(lambda _: may_start_next.set())
        may_start_next.wait()
        return future

    def _run(self, clip: Item, on_turn: Callable[[], None]) -> Result:
        if self._error:
            raise self._error
        try:
            return self._process(clip, on_turn)
        except Exception as error:
            if not isinstance(error, GpuMemoryError):
                self._error = error
            raise

    def _result(self, clip: Item, future: Future[Result]) -> Result:
        if isinstance(error := future.exception(), GpuMemoryError):
            _log.warning("this process continues with one clip at a time: %s", error.problem)
            self._is_short_of_memory = True
            with self._starting:
                future = self._start(clip)
        elif error:  # The process may exit now, but another block's finished clip can still be stored.
            wait(list(self._running.values()))
        return future.result()
