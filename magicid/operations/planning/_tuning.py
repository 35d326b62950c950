"""Finds the attention backend and the compilation setting with which this machine generates and trains fastest.

Each candidate runs in a new process (`_tuning_trial`), so that a crash or a hang ends only that candidate. There, it
takes turns with the default settings, which cancels out a GPU's changing clock rate.
"""

from __future__ import annotations

import math
import multiprocessing
import os
import statistics
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from importlib.util import find_spec
from multiprocessing.connection import Connection

import psutil

from magicid.errors import MagicIDError
from magicid.operations.planning import plan
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.sizes import sizes
from magicid.recipe import Recipe

TIME_LIMIT_S = 900.0  # for one candidate, including its compilation
LEAST_SAVING = 0.03  # Smaller differences in one block need not hold for a whole model.
_STANDARD_ERRORS = 3.0  # A saving must exceed so many, because the best of several candidates is chosen.
REPLICA_COMPILATIONS = 6  # Ten requests with different sizes, batches and adapters caused so many on a CPU.
_NEEDS_CUDA = ("_native_cudnn", "_native_efficient", "_native_flash")
BACKEND_PACKAGES = {  # attention backend -> the package that provides it
    "flex": "torch",
    "xformers": "xformers",
    "flash": "flash_attn",
    "flash_varlen": "flash_attn",
    "_flash_3": "flash_attn_interface",
    "_flash_varlen_3": "flash_attn_interface",
    "sage": "sageattention",
    "sage_varlen": "sageattention",
}


@dataclass(frozen=True)
class Candidate:
    """Values for `backbone.attention` and `backbone.compile`. The defaults are those of an endpoint."""

    attention: str = ""
    compile: bool = False

    def __str__(self) -> str:
        return f"{self.attention or 'default attention'}{', compiled' if self.compile else ''}"

    @property
    def overrides(self) -> dict[str, str | bool]:
        """The recipe keys that select this candidate."""
        return {"backbone.attention": self.attention, "backbone.compile": self.compile}

    @property
    def changes_training(self) -> bool:
        """Whether trainers use the candidate's backend."""
        if not self.attention:
            return False
        from magicid.models.backbones.faster import ONLY_FORWARD  # This imports torch.

        return not self.attention.startswith(ONLY_FORWARD)


@dataclass(frozen=True)
class Trial:
    """The comparison of one candidate with the default settings.

    Attributes:
        ratios: the candidate's time divided by the default's, for each round.
        pass_s: the default's seconds for one pass of the whole transformer, extrapolated by FLOPs.
        compile_s: the seconds that the first pass took longer than the others.
        setup: what ran, and on which device.
        problem: why the candidate is skipped, or "".
        training_ratios: like `ratios`, for a forward and backward pass of each training stage (`plan.SFT` and
            `plan.HPO`). It is empty if trainers do not use the candidate, or if it is the default.
    """

    candidate: Candidate
    ratios: tuple[float, ...] = ()
    pass_s: float = 0.0
    compile_s: float = 0.0
    setup: str = ""
    problem: str = ""
    training_ratios: Mapping[str, tuple[float, ...]] = field(default_factory=dict)

    @property
    def is_exact(self) -> bool:
        """Whether the candidate preserves a run's results. Attention in 8 bits does not."""
        return "sage" not in self.candidate.attention


@dataclass(frozen=True)
class Advice:
    """A recommended candidate, and the seconds that it saves of `default_s`."""

    trial: Trial
    default_s: float
    saved_s: float


@dataclass(frozen=True)
class Work:
    """The transformer's work that a candidate must speed up, in forward passes of a full clip.

    Attributes:
        training_passes: the passes that take as long as each training stage.
    """

    sampling_passes: float
    training_passes: Mapping[str, float] = field(default_factory=dict)


def saving(ratios: Sequence[float]) -> float:
    """Return the mean fraction of the time that a candidate saves. It is negative for a slower one."""
    return 1 - statistics.fmean(ratios)


def uncertainty(ratios: Sequence[float]) -> float:
    """Return the amount by which `saving` may be off by chance."""
    return _STANDARD_ERRORS * statistics.stdev(ratios) / math.sqrt(len(ratios))


def installed_backends(*, on_gpu: bool) -> list[str]:
    """Return the attention backends that need no download. The `_native_math` backend is never the fastest."""
    installed = [backend for backend, package in BACKEND_PACKAGES.items() if find_spec(package)]
    return ["", *_NEEDS_CUDA, *installed] if on_gpu else ["", "flex"]


def trials(recipe: Recipe, backends: Sequence[str], run: Callable[[Recipe, Candidate], Trial]) -> Iterator[Trial]:
    """Try each backend without and with compilation. The first backend must be "", which is compared with itself.

    Raises:
        MagicIDError: even the default settings fail.
    """
    for backend in backends:
        plain = run(recipe, Candidate(backend))
        if plain.problem and not backend:
            raise MagicIDError(f"the default settings failed: {plain.problem}", "run `magicid rehearse` without --tune")
        yield plain
        compiled = Candidate(backend, compile=True)
        if plain.problem:  # Videos of several people would use the backend without compilation.
            yield Trial(compiled, problem="the backend failed without compilation")
        elif recipe.memory.stream_for_generation:
            yield Trial(compiled, problem="this GPU streams weights, which cannot be compiled")
        else:
            yield run(recipe, compiled)


def best(found: Sequence[Trial], work: Work) -> Advice | None:
    """Return the candidate that saves most of the work's time, or None if none beats the noise.

    Args:
        found: the results of `trials`. The first one shows how much two runs of the same settings differ.
    """
    timed = [trial for trial in found if not trial.problem]
    control, *candidates = timed
    noise = max(LEAST_SAVING, abs(saving(control.ratios)))
    pass_s = statistics.median(trial.pass_s for trial in timed)
    default_s = pass_s * (work.sampling_passes + sum(work.training_passes.values()))
    advice = []
    for trial in candidates:
        if not trial.is_exact:
            continue
        affected = list(_affected_passes(trial, work))
        saved_s = pass_s * sum(passes * saving(ratios) for passes, ratios in affected)
        noise_s = pass_s * sum(passes * max(noise, uncertainty(ratios)) for passes, ratios in affected)
        if saved_s > noise_s:
            advice.append(Advice(trial, default_s, saved_s))
    return max(advice, key=lambda each: each.saved_s, default=None)


def _affected_passes(trial: Trial, work: Work) -> Iterator[tuple[float, Sequence[float]]]:
    """Yield each part of the work whose time the candidate changes, as its passes and its ratios."""
    yield work.sampling_passes, trial.ratios
    if trial.candidate.changes_training:
        for stage, passes in work.training_passes.items():
            yield passes, trial.training_ratios.get(stage, trial.ratios)


def compiling_seconds(trial: Trial, compilations: int) -> float:
    """Return the seconds of so many compilations, or 0 if the candidate is not compiled."""
    return compilations * trial.compile_s if trial.candidate.compile else 0.0


def work_of_a_person(recipe: Recipe) -> Work:
    """Return the work of a run of one person on one GPU."""
    costs = Costs(recipe, sizes(recipe))
    stages = plan.stages(recipe, costs)

    def passes(category: str) -> float:
        one_pass_per_second = costs.forward().total
        return sum(stage._computing_seconds(one_pass_per_second) for stage in stages if stage.busy == category)

    return Work(passes(plan.CLIPS), {stage: passes(stage) for stage in (plan.SFT, plan.HPO)})


def run_in_subprocess(
    recipe: Recipe,
    candidate: Candidate,
    measure: Callable[[Recipe, Candidate], Trial],
    time_limit_s: float = TIME_LIMIT_S,
) -> Trial:
    """Measure a candidate in a new process. An error, a crash or a hang becomes the trial's `problem`."""
    context = multiprocessing.get_context("spawn")
    receiver, sender = context.Pipe(duplex=False)
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as cache, receiver:
        process = context.Process(target=_send_trial, args=(sender, recipe, candidate, cache, measure))
        process.start()
        sender.close()
        try:
            if not receiver.poll(time_limit_s):
                return Trial(candidate, problem=f"it did not finish within {time_limit_s:g} s")
            trial: Trial = receiver.recv()
            return trial
        except EOFError:
            process.join(timeout=10)
            return Trial(candidate, problem=f"its process crashed with exit code {process.exitcode}")
        finally:
            with suppress(psutil.Error):  # The compiler has processes of its own.
                for child in psutil.Process(process.pid).children(recursive=True):
                    child.kill()
            process.kill()
            process.join(timeout=10)


def _send_trial(
    sender: Connection,
    recipe: Recipe,
    candidate: Candidate,
    cache: str,
    measure: Callable[[Recipe, Candidate], Trial],
) -> None:
    # An earlier candidate's kernels must not shorten this one's compilation.
    os.environ.update(TORCHINDUCTOR_CACHE_DIR=cache, TRITON_CACHE_DIR=cache)
    try:
        trial = measure(recipe, candidate)
    except Exception as error:
        detail = error.problem if isinstance(error, MagicIDError) else f"{type(error).__name__}: {error}"
        trial = Trial(candidate, problem=detail.partition("\n")[0])
    sender.send(trial)
