"""Turn denoised latents into finished videos.

Each candidate clip is decoded and scored for face similarity. The best candidate of each video is moderated and
stored.
"""

from __future__ import annotations

import gc
import itertools
import logging
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
from torch import Tensor

from magicid._faults import retry_outages, wait_for_timestamp
from magicid.errors import MagicIDError, ModerationUnavailable, SigningUnavailable, StorageError
from magicid.models.backbones.people import PeopleNotFound
from magicid.models.out_of_memory import is_out_of_memory
from magicid.videos._generation.likeness import Judge, must_wait_for_rating
from magicid.videos._generation.sampler import BatchSampler
from serve.records.jobs import JobStore
from serve.replica.claims import LOST, Claim, Claims
from serve.replica.gpu_time import GpuTime
from serve.replica.job_adapters import JobAdapters
from serve.replica.optional_model import OptionalModel
from serve.replica.own_gpu import OUTAGE, OwnGpu
from serve.replica.sources import read_source
from serve.replica.watchdog import Watchdog
from serve.schema import (
    COMPLETED,
    GENERATION_FAILED,
    MODERATION_BLOCKED,
    PEOPLE_NOT_FOUND,
    GenerationResult,
    Likeness,
)

if TYPE_CHECKING:
    from serve.replica.clip_moderation import ClipModeration
    from serve.replica.clip_writer import ClipWriter
    from serve.replica.metrics import EngineMetrics

_log = logging.getLogger("magicid.serve")

Denoised = tuple[Claim, Tensor]  # a claim and the latents (1, C, F, H, W) of its newest candidate


class Finisher:
    """Decodes, scores and stores clips in its own threads, so that the denoising loop does not wait for these steps.

    One thread decodes on the GPU, and another rates and stores on the CPU. Each holds the frames of at most one batch.

    Args:
        generate_next: Asks the denoising loop to generate another candidate clip for a job.
        moderation: Checks each clip before it is stored. That happens in a third thread, so that a slow service does
            not delay the decoding of other videos.

    Attributes:
        gpu_turn: A lock that the denoising loop holds while it computes. The finisher acquires it when decoding needs
            the GPU to itself.
    """

    def __init__(
        self,
        *,
        run: str,
        claims: Claims,
        jobs: JobStore,
        sampler: BatchSampler,
        adapters: JobAdapters,
        judge: OptionalModel[Judge],
        clips: ClipWriter,
        gpu: OwnGpu,
        gpu_time: GpuTime,
        watchdog: Watchdog,
        metrics: EngineMetrics,
        generate_next: Callable[[Claim], None],
        moderation: ClipModeration | None = None,
    ) -> None:
        self._claims = claims
        self._jobs = jobs
        self._sampler = sampler
        self._adapters = adapters
        self._judge = judge
        self._clips = clips
        self._gpu = gpu
        self._gpu_time = gpu_time
        self._watchdog = watchdog
        self._metrics = metrics
        self._generate_next = generate_next
        self._run = run
        self._moderation = moderation
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="decode")
        self._cpu_thread = ThreadPoolExecutor(1, thread_name_prefix="finish")
        self._moderation_thread = ThreadPoolExecutor(1, thread_name_prefix="moderate")
        self._is_stopping = False
        self._awaits_stamp = False
        self.gpu_turn = threading.Lock()

    def prepare(self, claim: Claim) -> None:
        """Start to embed the photos of a video's people, so that this happens while the video is denoised."""
        with suppress(RuntimeError):  # The finisher has stopped.
            self._cpu_thread.submit(self._embed_photos, claim)

    def submit(self, denoised: Sequence[Denoised]) -> None:
        """Queue fully denoised candidate clips for decoding, scoring and storing."""
        for claim, _ in denoised:
            claim.is_denoised = True
        self._thread.submit(self._finish, denoised)

    def submit_failure(self, claim: Claim, error: Exception) -> None:
        """Handle a candidate clip that could not be denoised.

        If the clip showed too few people and the request allows more candidates, another seed is tried. Otherwise the
        best earlier candidate is delivered. If there is none, the job runs on another GPU or fails. After a storage
        error, the job is retried.
        """
        if self._survives(claim, error):
            self._thread.submit(self._continue, claim, may_generate=claim.candidates.may_retry(error))

    def wait_until_idle(self) -> None:
        """Return when everything that was submitted so far has left the GPU."""
        self._thread.submit(lambda: None).result()

    def stop(self) -> None:
        """Finish everything that was submitted, and end the threads. Clips that wait for a retry stay unchecked."""
        self._is_stopping = True
        self._thread.shutdown()
        self._cpu_thread.shutdown()
        self._moderation_thread.shutdown()

    def export_waiting_videos(self) -> None:
        """Export how many videos wait for a time stamp. All denoised videos wait behind the one that was refused."""
        denoised = sum(claim.is_denoised for claim in self._claims.held().values())
        self._metrics.waiting_for_stamps(denoised if self._awaits_stamp else 0)

    def _set_awaits_stamp(self, awaits_stamp: bool) -> None:
        self._awaits_stamp = awaits_stamp
        self.export_waiting_videos()

    def _is_wanted(self, claim: Claim) -> bool:
        return self._claims.is_held(claim) and not self._is_stopping

    def _retry_outages[T](self, claim: Claim, call: Callable[[], T]) -> T:
        return retry_outages(call, lambda: self._is_wanted(claim))

    def _check_permission(self, claim: Claim) -> None:
        self._retry_outages(claim, lambda: self._adapters.check_permission(claim.job))

    def _survives(self, claim: Claim, error: Exception) -> bool:
        """Return whether a job can continue after one of its candidate clips failed. If it cannot, end the attempt.

        It can continue if an earlier candidate is usable, or if this one showed too few people and the request allows
        another. A storage error always ends the attempt, and the job is retried later.
        """
        if not self._claims.is_held(claim):  # For example, a failed rank has already returned the job to the queue.
            return False
        if self._claims.stop_if_workers_fault(error):
            return False
        candidates = claim.candidates
        lacks_people = isinstance(error, PeopleNotFound)
        if isinstance(error, StorageError):
            self._claims.retry_after_lease(claim, error)
        elif candidates.best is not None or candidates.may_retry(error):
            return True
        elif not self._claims.repeat_elsewhere(claim, error):
            made = GenerationResult(claim.job.request.seed, candidates.count, ()) if candidates.count else None
            self._claims.fail(claim, PEOPLE_NOT_FOUND if lacks_people else GENERATION_FAILED, error, made)
        return False

    def _embed_photos(self, claim: Claim) -> None:
        with suppress(MagicIDError):  # `_rate` tries again, and handles the error.
            if self._claims.is_held(claim) and (judge := self._judge.get()):
                judge.prepare(claim.job)

    def _finish(self, denoised: Sequence[Denoised]) -> None:
        decoded = self._decode_all(denoised)
        self._cpu_thread.submit(lambda: None).result()  # frames must not pile up if the CPU is slower than the GPU
        for claim, _ in decoded:  # the batch need not wait until the clip is rated and stored
            claim.free_slot()
        self._cpu_thread.submit(self._rate_and_continue, decoded)

    def _rate_and_continue(self, decoded: Sequence[tuple[Claim, np.ndarray]]) -> None:
        for claim, frames in decoded:
            try:
                self._keep_if_best(claim, frames)
            except Exception as error:
                self._claims.end_after_error(claim, error, default_code=GENERATION_FAILED)
            else:
                self._continue(claim)

    def _decode_all(self, denoised: Sequence[Denoised]) -> list[tuple[Claim, np.ndarray]]:
        """Decode the candidate clips, and return (claim, frames) for each one that succeeds.

        If decoding them together fails, they are decoded one at a time, so that a bad clip does not affect other
        videos.
        """
        if len(denoised) > 1:
            with suppress(Exception):
                return self._decode(denoised)
            gc.collect()  # reference cycles of the exception would keep the failed attempt's tensors
        decoded = []
        for claim, latents in denoised:
            try:
                decoded += self._decode_with_retry((claim, latents))
                continue
            except Exception as error:
                survives = self._survives(claim, error)
            gc.collect()
            if survives:
                self._continue(claim, may_generate=False)
        return decoded

    def _decode_with_retry(self, candidate: Denoised) -> list[tuple[Claim, np.ndarray]]:
        """Decode one candidate. If memory runs out, try once more while the denoising loop pauses."""
        try:
            return self._decode([candidate])
        except Exception as error:
            if not is_out_of_memory(error):
                raise
        gc.collect()
        with self.gpu_turn:
            return self._decode([candidate])

    def _decode(self, denoised: Sequence[Denoised]) -> list[tuple[Claim, np.ndarray]]:
        claims = [claim for claim, _ in denoised]
        with self._watchdog.watching(), self._gpu_time.shared_by([claim.job for claim in claims]):
            clips = self._sampler.decode_all([(latents, claim.job.request) for claim, latents in denoised])
        return list(zip(claims, clips, strict=True))

    def _keep_if_best(self, claim: Claim, frames: np.ndarray) -> None:
        """Score the newest candidate clip for face similarity, and keep it if it is the best so far.

        Raises StorageError if an outage prevents scoring and the request depends on the score.
        """
        status, steered = claim.steering_targets.outcome(claim.steering)
        claim.candidates.keep_if_best(frames, self._rate(claim, frames), status, steered)

    def _rate(self, claim: Claim, frames: np.ndarray) -> tuple[Likeness | None, ...]:
        """Return the clip's face similarity to each adapter's person, or an empty tuple if it cannot be scored.

        Raises:
            StorageError: An outage prevents a rating that the request depends on.
        """
        try:
            judge = self._judge.get()
            return self._retry_outages(claim, lambda: judge.rate(claim.job, frames)) if judge else ()
        except Exception as error:
            if must_wait_for_rating(claim.job.request, error):
                raise
            _log.warning("the likeness of job %s could not be rated", claim.job.id, extra=claim.log_context(error))
            return ()

    def _continue(self, claim: Claim, *, may_generate: bool = True) -> None:
        """Start the job's next candidate clip, or deliver the best one if no more are needed or allowed.

        The job fails instead if one of its people has withdrawn consent or was deleted.
        """
        is_last = claim.candidates.are_enough or not may_generate
        if is_last:
            claim.free_slot()
        try:
            self._check_permission(claim)
            if is_last:
                self._deliver(claim)
            else:
                claim.needs_slot = True
                claim.is_denoised = False
                self._generate_next(claim)
        except Exception as error:
            self._claims.end_after_error(claim, error, default_code=GENERATION_FAILED)

    def _deliver(self, claim: Claim) -> None:
        frames, made = claim.candidates.chosen()
        if made.verified is not None:
            self._metrics.verified(made.verified)
        if rejection := claim.candidates.rejection():
            self._claims.fail(claim, rejection.code, rejection, made)
        elif self._moderation:
            claim.waiting_since = time.monotonic()
            claim.steering = None
            self._claims.release_adapters(claim)
            self._record_wait(claim)
            self._moderation_thread.submit(self._moderate, claim, frames, made)
        else:
            self._store(claim, frames, made)

    def _moderate(self, claim: Claim, frames: np.ndarray, made: GenerationResult, is_retry: bool = False) -> None:
        """Check a clip, and then store it, fail its job or schedule another check."""
        if not self._moderation or not self._claims.is_held(claim):
            return
        try:
            self._check_permission(claim)
            if category := self._moderation.check(claim.job, frames):
                rejection = MagicIDError(f"moderation blocked the clip as {category}", "see the audit log")
                unscored = GenerationResult(made.seed, made.candidates, ())
                self._claims.fail(claim, MODERATION_BLOCKED, rejection, unscored, blocked_category=category)
            else:
                self._check_permission(claim)  # A throttled check can take minutes.
                self._store(claim, frames, made)
        except ModerationUnavailable as error:
            if not is_retry:
                _log.warning("the clip of job %s waits for moderation", claim.job.id, extra=claim.log_context(error))
            if self._record_wait(claim) >= self._moderation.max_wait_s:
                self._claims.requeue(claim, broken=True)
            else:
                timer = threading.Timer(self._moderation.retry_s, self._moderate_again, (claim, frames, made))
                timer.daemon = True
                timer.start()
        except Exception as error:
            self._claims.end_after_error(claim, error, default_code=GENERATION_FAILED)

    def _moderate_again(self, claim: Claim, frames: np.ndarray, made: GenerationResult) -> None:
        with suppress(RuntimeError):  # The finisher has stopped, and the worker returns the job to the queue.
            self._moderation_thread.submit(self._moderate, claim, frames, made, is_retry=True)

    def _record_wait(self, claim: Claim) -> float:
        """Store the seconds that a clip has waited for moderation, for /readyz and the metrics, and return them."""
        assert claim.waiting_since is not None
        waited_s = time.monotonic() - claim.waiting_since
        with suppress(*OUTAGE):  # The next failed check stores it again.
            self._jobs.leases.record_moderation_wait(claim.job.id, claim.job.fence, waited_s)
        return waited_s

    def _store(self, claim: Claim, frames: np.ndarray, made: GenerationResult) -> None:
        """Write the video file, mark the job as completed and close the claim.

        If the job was deleted, cancelled or reassigned in the meantime, remove the file. If the certificate has expired
        or the replica stops before the video can be signed, return the job to the queue, which costs it no attempt.
        """
        job = claim.job
        source = claim.job.request.source
        attempts = itertools.count()

        def write() -> tuple[str, str]:
            if next(attempts):  # A person may have withdrawn during the outage.
                self._adapters.check_permission(job)
            if source and source.kind == "photo":
                read_source(self._run, source)  # Raises if the photo was deleted during generation.
            return self._clips.write(job, frames)

        def write_when_stamped() -> tuple[str, str]:
            try:
                return wait_for_timestamp(write, lambda: self._is_wanted(claim), lambda _: self._set_awaits_stamp(True))
            finally:
                self._set_awaits_stamp(False)

        made = replace(
            made,
            moderated=self._moderation is not None and (source is None or source.moderated),
            labelled=self._clips.visible_label and (source is None or source.labelled),
        )
        try:
            # Later clips wait behind this one and keep their slots, so the replica soon claims no further videos.
            uri, digest = self._retry_outages(claim, write_when_stamped)
        except SigningUnavailable as error:
            if self._claims.is_held(claim):
                _log.warning("job %s returns to the queue unsigned: %s", job.id, error, extra=claim.log_context(error))
                self._gpu_time.waive(job)
                self._claims.requeue(claim)
            return
        self._gpu_time.save()  # a client that sees the completed video also sees its usage
        self._gpu.computed(job.id)
        claim.is_ending = True
        is_wanted = self._jobs.leases.complete(job.id, job.fence, video_uri=uri, video_sha256=digest, made=made)
        if not is_wanted:
            self._clips.remove(uri)
        self._claims.close(claim, COMPLETED if is_wanted else LOST)
