"""Add claimed jobs to the batch, run the denoising steps, and hand finished latents to the thread that decodes them.

A job is one requested video, and a `Claim` is this replica's attempt at it. A job may generate several candidate clips
in turn, of which the best is delivered. Steering guides a clip toward the person's face during denoising.
"""

from __future__ import annotations

import gc
import queue
import time
from typing import TYPE_CHECKING

from magicid.models.out_of_memory import is_out_of_memory
from magicid.videos._generation.sampler import BatchSampler, FastUnavailable
from serve.replica.claims import Claim, Claims
from serve.replica.finisher import Denoised, Finisher
from serve.replica.gpu_time import GpuTime
from serve.replica.job_adapters import JobAdapters
from serve.replica.optional_model import OptionalModel
from serve.replica.watchdog import Watchdog
from serve.schema import FAST_UNAVAILABLE

if TYPE_CHECKING:
    from magicid.clips.steering import Steerer
    from serve.replica.metrics import EngineMetrics


class DenoisingLoop:
    """The body of the worker's main loop. One thread calls `run_once` repeatedly.

    Args:
        arrivals: The queue of claimed jobs that are ready to start their next candidate clip. Putting None on the queue
            wakes the loop without adding a job.
    """

    def __init__(
        self,
        *,
        arrivals: queue.Queue[Claim | None],
        claims: Claims,
        sampler: BatchSampler,
        adapters: JobAdapters,
        steerer: OptionalModel[Steerer],
        finisher: Finisher,
        gpu_time: GpuTime,
        watchdog: Watchdog,
        metrics: EngineMetrics,
    ) -> None:
        self._arrivals = arrivals
        self._claims = claims
        self._sampler = sampler
        self._adapters = adapters
        self._steerer = steerer
        self._finisher = finisher
        self._gpu_time = gpu_time
        self._watchdog = watchdog
        self._metrics = metrics
        self._waiting_for_memory: Claim | None = None

    def run_once(self) -> None:
        """Add newly arrived jobs to the batch and run one denoising step. Blocks while there is nothing to do.

        An error in one video ends only that video. If this method raises an exception, the sampler itself is broken.
        """
        if self._waiting_for_memory is None:
            self._admit_arrivals()
        elif not self._sampler.progress():  # nothing new was admitted, so the batch has drained
            claim = self._waiting_for_memory
            self._waiting_for_memory = None
            self._finisher.wait_until_idle()
            self._admit(claim, is_retry=True)
        if self._sampler.progress():
            self._step()
            self._claims.renew_leases()

    def _admit_arrivals(self) -> None:
        block = not self._sampler.progress()
        while self._waiting_for_memory is None and len(self._sampler.progress()) < self._sampler.max_batch:
            try:
                claim = self._arrivals.get(block=block)
            except queue.Empty:
                return
            if claim is None:
                return
            block = False
            self._admit(claim)

    def _admit(self, claim: Claim, *, is_retry: bool = False) -> None:
        """Add the claim's next candidate to the batch. If memory runs out, retry once when the GPU is idle."""
        if not self._claims.is_held(claim):
            return
        ran_out_of_memory = False
        try:
            with self._watchdog.watching(), self._finisher.gpu_turn, self._gpu_time.shared_by([claim.job]):
                self._add_to_batch(claim)
        except FastUnavailable as error:
            self._claims.fail(claim, FAST_UNAVAILABLE, error)
        except Exception as error:
            ran_out_of_memory = is_out_of_memory(error)
            if ran_out_of_memory and not is_retry:
                self._waiting_for_memory = claim
            else:
                self._finisher.submit_failure(claim, error)
        if ran_out_of_memory:
            gc.collect()  # reference cycles of the exception would keep the failed attempt's tensors
        if not self._claims.is_held(claim):  # the claim ended while its prompt was encoded
            self._sampler.drop(claim.job.id)

    def _add_to_batch(self, claim: Claim) -> None:
        request = claim.candidates.next_request
        targets = claim.steering_targets
        steerer = self._steerer.get() if targets.embeddings else None
        claim.steering = targets.for_clip(steerer, request) if steerer else None
        self._sampler.admit(claim.job.id, request, *claim.loras, steering=claim.steering, first_frame=claim.first_frame)

    def _step(self) -> None:
        held = self._claims.held()
        batch = {job_id: held[job_id] for job_id in self._sampler.progress() if job_id in held}
        jobs = [claim.job for claim in batch.values()]
        with self._watchdog.watching(), self._finisher.gpu_turn, self._gpu_time.shared_by(jobs):
            started = time.perf_counter()
            swaps = self._sampler.swaps
            samples = self._sampler.step()
            seconds = time.perf_counter() - started
        identities = {tuple(self._adapters.locations(claim.job)) for claim in batch.values()}
        self._metrics.step(seconds, len(batch), len(identities), self._sampler.swaps - swaps)

        denoised: list[Denoised] = []
        for sample in samples:
            claim = batch.get(sample.key)
            if claim is None or not self._claims.is_held(claim):
                continue
            claim.candidates.count += 1
            if sample.latents is not None:
                denoised.append((claim, sample.latents))
            else:
                self._finisher.submit_failure(claim, sample.error or RuntimeError("the sampler returned no latents"))
        if denoised:
            self._finisher.submit(denoised)
