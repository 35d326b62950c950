"""Classifies a worker's error by its cause, and retries calls during an outage of the storage or of another service.

Generators, scorers, trainers, batch actors and replicas all use this. An item is one unit of their work: a clip, a
video or a training.

Most errors of GPU work leave it open whether the item or the GPU is at fault. A run on another GPU decides that.
"""

from __future__ import annotations

import enum
import logging
import os
import socket
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import tenacity

from magicid import storage
from magicid.errors import (
    CERTIFICATE_EXPIRED,
    MODERATION_MISCONFIGURED,
    AdapterError,
    BackboneError,
    GenerationError,
    IdentityError,
    MagicIDError,
    ModerationUnavailable,
    RecipeError,
    RewardError,
    SigningUnavailable,
    StorageError,
    TrainingError,
    error_message,
)
from magicid.storage import errors as storage_errors
from magicid.utils._causes import causes
from magicid.utils._memory_errors import find_out_of_memory_cause

FAILURES_IN_A_ROW = 3
FAILURES_BEFORE_PAUSE = 2  # unexplained ones, after which a GPU takes no new items until the cause is known
MAX_SUSPECT_GPUS = 4  # the most GPUs on which an item is tried while none of them is known to work
_FIRST_QUARANTINE_S = 600.0
_LONGEST_QUARANTINE_S = 4 * 3600.0
OUTAGE_S = 300.0  # the longest time for which a call is repeated
_FIRST_PAUSE_S = 0.25
_LONGEST_PAUSE_S = 15.0
_ATTEMPTS_PER_WARNING = 20  # while a video waits for its time stamp
_INPUT_NOTE = "This happened while a person's adapter or photo was read."
_RETRIED_NOTE = "The call was repeated after an outage."
_log = logging.getLogger(__name__)


class Fault(enum.Enum):
    """What an error is about, which decides what the worker does next."""

    ITEM = enum.auto()  # The process can continue with other clips, videos or trainings.
    PROCESS = enum.auto()  # The process is replaced, and its item runs again.
    OUTAGE = enum.auto()  # The call is repeated.
    SETUP = enum.auto()  # A full disk, a denied access or too little GPU memory would fail the next items too.


class BrokenProcess(MagicIDError):
    """A process can no longer use its GPU. CUDA recovers only in a new process."""

    @classmethod
    def after(cls, error: BaseException) -> BrokenProcess:
        """Return the error that names this process's node and GPU, with the first line of its cause."""
        if isinstance(error, BrokenProcess):
            return error
        broken = cls(f"{this_gpu()} failed with {device_problem(error)}", "check it with `nvidia-smi` and `dmesg`")
        broken.__cause__ = error
        return broken


class EveryItemFails(MagicIDError):
    """Unrelated items failed one after the other, so the job stops."""


class Rejection(MagicIDError):
    """A check worked, and rejected an item's content. No number of rejections stops a job."""


class GivenUp(GenerationError):
    """An item is not started again, because of its earlier attempts."""


def fault_of(error: BaseException) -> Fault:
    """Return whose fault an error is. Call this in the process that raised it, whose GPU it may test."""
    if isinstance(error, ModerationUnavailable):
        is_lasting = any(getattr(cause, "code", "") == MODERATION_MISCONFIGURED for cause in causes(error))
        return Fault.SETUP if is_lasting else Fault.OUTAGE
    if isinstance(error, SigningUnavailable):
        return Fault.SETUP if error.code == CERTIFICATE_EXPIRED else Fault.OUTAGE
    if isinstance(error, StorageError) and storage_errors.outage(error):
        return Fault.OUTAGE if storage_errors.transient(error) else Fault.SETUP
    if isinstance(error, EveryItemFails) or find_out_of_memory_cause(error) is not None:
        return Fault.SETUP
    if any(map(_is_device_error, causes(error))) or not device_works():
        return Fault.PROCESS
    return Fault.ITEM


def may_be_gpus_fault(error: BaseException) -> bool:
    """Return whether another GPU might not raise this error. Only rejections, inputs and outages are ruled out."""
    if is_gpu_error(error):
        return True
    is_outage = isinstance(error, StorageError | ModerationUnavailable | SigningUnavailable)
    has_other_cause = isinstance(error, Rejection | GivenUp | EveryItemFails | RecipeError | MemoryError)
    return not (is_outage or has_other_cause or is_unreadable_input(error))


def is_gpu_error(error: BaseException) -> bool:
    """Return whether this process's own GPU reported the error, because it is broken or full."""
    return any(map(_is_device_error, causes(error))) or find_out_of_memory_cause(error) is not None


def is_unreadable_input(error: BaseException) -> bool:
    """Return whether a person, an adapter, a photo or a model's files cannot be used."""
    return isinstance(error, IdentityError | AdapterError | BackboneError) or _has_note(error, _INPUT_NOTE)


def device_problem(error: BaseException) -> str:
    """Return the first line of the error with which a GPU broke, without the errors that wrap it."""
    errors = [cause for cause in causes(error) if not isinstance(cause, BrokenProcess)] or [error]
    return error_message(next(filter(_is_device_error, errors), errors[0])).splitlines()[0]


def quarantine_seconds(earlier: int) -> float:
    """Return the length of a GPU's quarantine, which doubles with each earlier one since the GPU last worked."""
    return min(_FIRST_QUARANTINE_S * 2.0 ** min(earlier, 32), _LONGEST_QUARANTINE_S)


def this_gpu() -> str:
    """Return the name of this process's GPU and node, for messages."""
    return f"GPU {os.environ.get('CUDA_VISIBLE_DEVICES') or 0} of node {socket.gethostname()}"


def device_works() -> bool:
    """Return whether this process's GPU still multiplies matrices correctly. It is True if the process uses none.

    cuBLAS, cuDNN and Triton each report a broken device in their own words, and a damaged result may raise any error.
    """
    torch = sys.modules.get("torch")
    if torch is None or not torch.cuda.is_initialized():
        return True
    try:
        ones = torch.ones(2, 2, device="cuda")
        return bool((ones @ ones).sum().item() == 8)
    except RuntimeError as error:
        return find_out_of_memory_cause(error) is not None


def _is_device_error(error: BaseException) -> bool:
    """Return whether this is torch's error for a failed call of CUDA (see its c10/util/Exception.h)."""
    if torch := sys.modules.get("torch"):
        types = (getattr(torch, "AcceleratorError", ()), torch.cuda.CudaError, torch.cuda.DeferredCudaCallError)
        if isinstance(error, types):
            return True
    # Versions without AcceleratorError raise the same message as a plain RuntimeError.
    return isinstance(error, BrokenProcess) or (type(error) is RuntimeError and str(error).startswith("CUDA error: "))


def retry_outages[T](call: Callable[[], T], is_wanted: Callable[[], bool] = lambda: True) -> T:
    """Return the call's result. During an outage, repeat it while it is wanted, for at most `OUTAGE_S` seconds."""

    def is_outage(error: BaseException) -> bool:
        is_new = isinstance(error, MagicIDError) and not _has_note(error, _RETRIED_NOTE)
        return is_new and fault_of(error) is Fault.OUTAGE and is_wanted()

    try:
        return call()  # The time limit starts with the first failure, because the call itself may take hours.
    except MagicIDError as error:
        if not (OUTAGE_S and is_outage(error)):
            raise
        _log.warning("%s; trying again for up to %g s", error.problem, OUTAGE_S)
    retrying = tenacity.Retrying(
        retry=tenacity.retry_if_exception(is_outage),
        wait=tenacity.wait_exponential(_FIRST_PAUSE_S, max=_LONGEST_PAUSE_S),
        stop=tenacity.stop_after_delay(OUTAGE_S),
        reraise=True,
    )
    try:
        return retrying(call)
    except MagicIDError as error:
        error.add_note(_RETRIED_NOTE)  # An enclosing call must not wait for as long again.
        raise


def wait_for_timestamp[T](
    sign: Callable[[], T], is_wanted: Callable[[], bool] = lambda: True, on_wait: Callable[[str], None] | None = None
) -> T:
    """Return the result of a call that signs a video. Repeat it, while it is wanted, until the authority stamps it.

    The wait has no time limit, because giving up would discard the video, and a new one could not be stamped either.

    Args:
        on_wait: Receives each warning that is logged. The first comes before the first pause.
    """

    def is_outage(error: BaseException) -> bool:
        return isinstance(error, SigningUnavailable) and fault_of(error) is Fault.OUTAGE and is_wanted()

    def warn(state: tenacity.RetryCallState) -> None:
        if state.outcome and (state.attempt_number - 1) % _ATTEMPTS_PER_WARNING == 0:
            warning = f"a finished video waits, and is lost if its process stops: {state.outcome.exception()}"
            _log.warning("%s", warning)
            if on_wait:
                on_wait(warning)

    def pause(state: tenacity.RetryCallState) -> float:
        """Wait out the authority's pause, but wake up in time to notice a withdrawal or a stop."""
        error = state.outcome.exception() if state.outcome else None
        return min(max(getattr(error, "retry_after_s", 0.0), _FIRST_PAUSE_S), _LONGEST_PAUSE_S)

    return tenacity.Retrying(retry=tenacity.retry_if_exception(is_outage), wait=pause, before_sleep=warn)(sign)


def _has_note(error: BaseException, note: str) -> bool:
    return note in getattr(error, "__notes__", ())


@contextmanager
def reading_input() -> Iterator[None]:
    """Attribute the block's error to the item's people, whichever library raises it."""
    try:
        yield
    except Exception as error:
        error.add_note(_INPUT_NOTE)
        raise


@dataclass(frozen=True)
class Failure:
    """An item's failure that may have a common cause.

    Attributes:
        kind: The class of its original error. Failures of different kinds have no common cause.
        people: The people whose adapters or photos could explain it. It is empty if they cannot.
    """

    kind: str
    problem: str
    people: frozenset[str] = frozenset()

    @classmethod
    def of(cls, error: Exception, people: Iterable[str | None]) -> Failure | None:
        """Describe the error of an item that shows these people. Return None for a rejection."""
        if isinstance(error, Rejection | IdentityError):
            return None
        is_personal = (
            isinstance(error, AdapterError | GenerationError | TrainingError)
            or (isinstance(error, StorageError) and storage.is_missing(error))
            or all(isinstance(cause, RewardError) for cause in causes(error))  # A reward cannot rate these pixels.
            or _has_note(error, _INPUT_NOTE)
        )
        *_, original = causes(error)
        return cls(
            type(original).__name__, error_message(error), frozenset(filter(None, people) if is_personal else ())
        )


class FailureStreak:
    """One worker's failures since its last success. Those that one person could explain count once."""

    def __init__(self) -> None:
        self._failures: defaultdict[str, list[Failure]] = defaultdict(list)  # by kind
        self._lock = threading.Lock()

    def add(self, failure: Failure) -> EveryItemFails | None:
        """Count a failure, and return the error that stops the work if there are too many."""
        with self._lock:
            similar = self._failures[failure.kind]
            if not any(failure.people & earlier.people for earlier in similar):
                similar.append(failure)
            if len(similar) < FAILURES_IN_A_ROW:
                return None
        problem = f"a worker failed {FAILURES_IN_A_ROW} items in a row, the last with {failure.problem}"
        return EveryItemFails(problem, "remove the cause")

    def reset(self) -> None:
        """Record a success."""
        with self._lock:
            self._failures.clear()
