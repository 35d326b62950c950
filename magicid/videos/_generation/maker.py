"""Loads the video model once, and makes signed videos one at a time."""

from __future__ import annotations

import itertools
import logging
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property, partial

import numpy as np
import torch

from magicid._faults import Fault, fault_of, reading_input, retry_outages, wait_for_timestamp
from magicid.adapters import VerifiedAdapter
from magicid.clips import distillation
from magicid.clips.model_lock import ModelLock
from magicid.clips.steering import Steerer
from magicid.errors import MagicIDError, RewardError
from magicid.models.backbones import load_backbone
from magicid.models.backbones.mixed_lora import LoraWeights
from magicid.models.out_of_memory import explain_out_of_memory
from magicid.recipe import Recipe
from magicid.videos._generation.adapter_loading import AdapterLoader
from magicid.videos._generation.candidates import Candidates
from magicid.videos._generation.likeness import Judge, must_wait_for_rating
from magicid.videos._generation.moderating import require_allowed_clip, require_allowed_prompt
from magicid.videos._generation.policy_checks import PolicyChecks
from magicid.videos._generation.request import (
    GenerationResult,
    Likeness,
    PinnedAdapter,
    PinnedVideo,
)
from magicid.videos._generation.safeguards import Safeguards, new_claim, signed_mp4, with_earlier_parts
from magicid.videos._generation.sampler import BatchSampler
from magicid.videos._generation.steering import SteeringTargets, steering_targets

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class MadeVideo:
    """A signed MP4 file, and the seed and scores of its clip."""

    mp4: bytes
    result: GenerationResult


class VideoMaker:
    """Makes videos of a run's people. It keeps the last video's adapters, so order the videos by person.

    Args:
        recipe: The run's recipe, with memory-saving settings for the device. Its fast mode is loaded if it has one.
        device: A torch device.
        step_cache: A value of `backbone.cache`. With a cache, the videos differ from the endpoint's.

    Attributes:
        model_lock: Threads that share the maker acquire it before `make`, which releases it once only CPU work remains.
        on_timestamp_wait: If it is set, `make` calls it with a warning while a video waits for its time stamp.

    Raises:
        MagicIDError: The video model or fast mode's LoRA cannot be loaded.
    """

    def __init__(self, run: str, recipe: Recipe, device: str, safeguards: Safeguards, *, step_cache: str = "") -> None:
        self._run = run
        self._recipe = recipe
        self._safeguards = safeguards
        self._step_cache = step_cache
        with explain_out_of_memory("generation", recipe):
            self._backbone = load_backbone(recipe, device=device, only_clips=True)
            fast_lora = distillation.load(recipe, self._backbone.transformer) if recipe.fast.lora else None
        self._sampler = BatchSampler(self._backbone, max_batch=1, distillation=fast_lora)
        self._policy = PolicyChecks(safeguards.moderation, recipe.identities) if safeguards.moderation else None
        self._loader = AdapterLoader(self._backbone.base_sha256, self._backbone.transformer)
        self._loras: dict[PinnedAdapter, LoraWeights] = {}
        self._current: Sequence[PinnedAdapter] = ()  # These are in `_loras`, or are being loaded.
        self.model_lock = ModelLock()
        self.on_timestamp_wait: Callable[[str], None] | None = None
        self._rating = threading.Lock()

    @contextmanager
    def prefetching(self, video: PinnedVideo, verified: Mapping[str, VerifiedAdapter] | None = None) -> Iterator[None]:
        """Hold a video's adapters in host memory during the block. Another thread may be using the model meanwhile.

        Args:
            verified: The files that the caller has already read, by the adapter's version.

        Raises:
            IdentityError, AdapterError, StorageError: The video's permission is denied or unknown, as in `make`.
        """
        missing = {adapter.location(self._run): adapter for adapter in video.adapters if adapter not in self._current}
        if missing:
            self._check_permission(video)
        try:
            for location, adapter in missing.items():
                if adapter not in self._current:  # The other thread may have started to load it during the check.
                    self._loader.prefetch(location, (verified or {}).get(adapter.version))
            yield
        finally:
            for location in missing:
                self._loader.discard(location)

    def make(self, video: PinnedVideo, first_frame: np.ndarray | None = None, earlier: bytes = b"") -> MadeVideo:
        """Sample and rate the candidates, and moderate and sign the best one. Consent is checked after each wait.

        Args:
            first_frame: The uint8 RGB frame (H, W, 3) of the request's `source`.
            earlier: The MP4 that the video continues.

        Raises:
            VideoRejected: Moderation blocked the prompt or the clip, or a required verification failed.
            IdentityError: A person withdrew consent or was deleted.
            AdapterError: An adapter was deleted or is damaged.
            RewardError: A face model that the request needs is missing.
            GenerationError: No candidate could be sampled, or each shows too few people (`PeopleNotFound`).
            StorageError, ModerationUnavailable: An outage outlasted its retries, or access was denied.
            SigningUnavailable: The certificate has expired. An outage of the time-stamp authority is waited out.
            GpuMemoryError: An attempt with memory-saving settings may succeed.
        """
        request = video.request
        safeguards = self._safeguards
        safeguards.signer.check_expiry()
        self._check_permission(video)
        if self._policy:
            require_allowed_prompt(self._policy, request.prompt)
        if request.require_verified and self._judge is None:
            raise RewardError("require_verified needs the recogniser evaluation.identity", "run `magicid models fetch`")
        candidates = self._generate_candidates(video, first_frame)
        self.model_lock.release()
        if rejection := candidates.rejection():
            raise rejection
        frames, result = candidates.chosen()
        if self._policy:
            require_allowed_clip(self._policy, frames)
        versions = [adapter.version for adapter in video.adapters]
        claim = new_claim(self._recipe.name, self._backbone.base_sha256, versions, request.source)
        claim = with_earlier_parts(claim, earlier)
        has_label = safeguards.visible_label
        encode = partial(signed_mp4, visible_label=has_label, marking=safeguards.marking, earlier=earlier)
        attempts = itertools.count()

        def sign() -> bytes:
            if next(attempts):  # A person may have withdrawn during the outage.
                self._check_permission(video)
            return encode(frames, request.fps, claim, safeguards.signer)

        mp4 = wait_for_timestamp(sign, on_wait=self.on_timestamp_wait)
        if self._policy:  # A throttled moderation service can take minutes.
            self._check_permission(video)
        return MadeVideo(mp4, replace(result, moderated=self._policy is not None, labelled=has_label))

    def _check_permission(self, video: PinnedVideo) -> None:
        retry_outages(lambda: video.check_permission(self._run))

    def _generate_candidates(self, video: PinnedVideo, first_frame: np.ndarray | None) -> Candidates:
        loras = self._load_adapters(video.adapters)
        targets = steering_targets(self._run, video) if video.request.steering else SteeringTargets()
        candidates = Candidates(video.request)
        may_continue = True
        while may_continue and not candidates.are_enough:
            request = candidates.next_request
            steering = targets.for_clip(self._steerer, request) if targets.embeddings else None
            candidates.count += 1
            try:
                latents = self._sampler.sample(request, loras, steering, first_frame, self._step_cache)
                (frames,) = self._sampler.decode_all([(latents, request)])
            except MagicIDError as error:
                if fault_of(error) is not Fault.ITEM:
                    raise
                may_continue = candidates.may_retry(error)
                if not may_continue and candidates.best is None:
                    raise
            else:
                if candidates.count == video.request.candidates:  # Otherwise the rating may call for another clip.
                    self.model_lock.release()
                candidates.keep_if_best(frames, self._rate(video, frames), *targets.outcome(steering))
            # The caller checks again before it stores the video, so only moderation or a further candidate needs this.
            if self._policy or (may_continue and not candidates.are_enough):
                self._check_permission(video)
        return candidates

    @reading_input()
    def _load_adapters(self, adapters: Sequence[PinnedAdapter]) -> tuple[LoraWeights, ...]:
        self._current = adapters
        self._loras = {adapter: lora for adapter, lora in self._loras.items() if adapter in adapters}
        for adapter in adapters:
            if adapter not in self._loras:
                with explain_out_of_memory("generation", self._recipe):
                    self._loras[adapter] = self._loader.load(adapter.location(self._run))
        return tuple(self._loras[adapter] for adapter in adapters)

    def _rate(self, video: PinnedVideo, frames: np.ndarray) -> tuple[Likeness | None, ...]:
        try:
            with self._rating:
                return retry_outages(lambda: self._judge.rate(video, frames) if self._judge else ())
        except Exception as error:  # A failed rating must not cost the finished clip.
            if must_wait_for_rating(video.request, error):
                raise
            _log.warning("The video's likeness could not be rated: %s", error)
            return ()

    @cached_property
    def _judge(self) -> Judge | None:
        return Judge.from_recipe(self._recipe, self._run, torch.get_num_threads())

    @cached_property
    def _steerer(self) -> Steerer:
        with explain_out_of_memory("steering", self._recipe):
            return Steerer(self._backbone)
