"""Generates a run's clips by sampling or by encoding a photo, and stores their MP4, latents and text embeddings.

Outputs are content-addressed, so a finished clip is never generated twice. A failed clip is retried, on another
GPU if there is one. After `repository.attempts` attempts within one job, the clip is returned with its `error` field
set. Each attempt is recorded before it starts, so a clip that crashes the process is also abandoned eventually.

The `referee()` decides whether a failed clip is repeated on another GPU.
"""

from __future__ import annotations

import dataclasses
import io
import logging
import traceback
from collections.abc import Callable, Iterator, Sequence
from functools import partial

import numpy as np
import safetensors.torch
import torch
from numpy.typing import NDArray
from PIL import Image

from magicid import storage
from magicid._faults import Fault, Rejection, fault_of, is_unreadable_input, reading_input, retry_outages
from magicid.clips import distillation
from magicid.clips.framing import clip_size
from magicid.clips.model_lock import ModelLock
from magicid.clips.mp4 import Frames, decode_mp4, encode_mp4, inflate_photo
from magicid.clips.prompts import NEUTRAL_PROMPT
from magicid.clips.shared_clips import SharedClips
from magicid.clips.wanted import frames_of, quality_of, sampling_steps, text_settings_sha256
from magicid.errors import GenerationError, error_message
from magicid.models.backbones import PARTS, load_backbone
from magicid.models.backbones.base import TextEmbeddings
from magicid.models.backbones.compiling import BlockCompiler
from magicid.models.out_of_memory import explain_out_of_memory
from magicid.recipe import Recipe
from magicid.runs import _adapter_files
from magicid.runs._referee import Ruling, referee
from magicid.runs.attempts import Attempts
from magicid.runs.directory import CAPTION_SUFFIX, Run, clip_file, clip_uri, text_uri
from magicid.schema import CURVE_CLIP, EVALUATION_CLIP, STATIC_CLIP, Clip

_log = logging.getLogger(__name__)


class Generator:
    """Holds the video model and generates clips.

    Args:
        job: the name of this job launch. Attempts are counted per job, so a resumed run starts with fresh attempts.
        device: the torch device.
        parts: the parts of the video model to load. Encoding photos needs only "vae" and "text". Without "text", the
            run must already hold the embeddings of the clips' prompts.
        decode: replaces `decode_mp4` in the check of a stored clip, so that the caller can reuse the frames.
        on_error: called with a clip and the error that ended its last attempt. It may raise an error to stop `make`.
        keeps_all_latents: whether to store the latents of an adapter's held-out clips, which no training reads.
        on_compile: called before each compilation that `backbone.compile = true` causes.

    Attributes:
        model_lock: held while a thread uses the model, so that a second thread can store its clip meanwhile.
    """

    def __init__(
        self,
        recipe: Recipe,
        run: Run,
        *,
        job: str,
        device: str = "cpu",
        parts: tuple[str, ...] = PARTS,
        decode: Callable[[bytes], tuple[Frames, int]] = decode_mp4,
        on_error: Callable[[Clip, Exception], None] = lambda clip, error: None,
        keeps_all_latents: bool = True,
        on_compile: Callable[[], None] = lambda: None,
    ) -> None:
        self.recipe = recipe
        self.run = run
        self.model_lock = ModelLock()
        self._decode = decode
        self._on_error = on_error
        self._keeps_all_latents = keeps_all_latents
        self.attempts = Attempts(run, job, recipe.repository.attempts)
        self.shared = SharedClips(recipe.fleet.shared_clips, run)
        self.backbone = load_backbone(recipe, parts=parts, device=device, only_clips=True, compiler=None)
        if recipe.makes_fast_clips and "transformer" in parts:
            self.backbone.load_distillation(distillation.load(recipe, self.backbone.transformer))
        if recipe.backbone.compile and "transformer" in parts:
            self.backbone.compile_blocks(BlockCompiler(on_compile))
        self._adapter: str | None = None
        self._texts: dict[str, str] = {}  # prompt -> URI of its embeddings, once written

    def make(self, wanted: Sequence[Clip]) -> Iterator[Clip]:
        """Generate the requested clips, and yield each in order with its file locations and hashes filled in.

        Finished clips are reused. A clip that fails is yielded with its `error` field set, and does not stop the
        others.

        Raises:
            StorageError: the run's storage is full or unavailable, which does not count as a clip's failure.
            GpuMemoryError: the GPU ran out of memory, which does not use up the clip's attempts.
            RuntimeError: the GPU no longer works in this process.
        """
        for clip in wanted:
            with self.model_lock:
                try:
                    row = retry_outages(partial(self._reuse_or_generate, clip))
                except Exception as error:
                    self._on_error(clip, error)
                    raise
            yield row

    def _reuse_or_generate(self, clip: Clip) -> Clip:
        row = self._finished(clip)
        if row is None and self.shared.take(clip):
            row = self._finished(clip)
        if row is None:
            row = self._try(clip)
            self.shared.keep(row)
        return row

    def _finished(self, clip: Clip) -> Clip | None:
        """Return the clip with its file locations and hashes if its files exist and are intact, or else None.

        The MP4 is always written last, so a clip without an MP4 is unfinished. A person's clip that an earlier version
        stored in `clips/` is reused where it is.
        """
        self.model_lock.acquire()  # An earlier call may have released it.
        places = dict([files(clip), (clip_uri(clip.clip_id, ".mp4"), clip_uri(clip.clip_id, ".safetensors"))])
        try:
            video_uri = next((uri for uri in places if self.run.has(uri)), None)
            if video_uri is None:
                return None
            latents_uri = places[video_uri] if self._stores_latents(clip) else None
            text = self._stored_text_uri(clip)
            self.model_lock.release()
            video = storage.read_bytes(self.run.path(video_uri))
            frames, _ = self._decode(video)
            latents_sha256 = None
            if latents_uri:
                storage.read_arrays(self.run.path(latents_uri))
                latents_sha256 = storage.sha256_bytes(storage.read_bytes(self.run.path(latents_uri)))
            if clip.still_uri and not storage.exists(self.run.path(clip.still_uri)):  # An earlier version made it.
                self._write_latents(clip.still_uri, self._still_latents(frames))
            return dataclasses.replace(
                clip,
                video_uri=video_uri,
                video_sha256=storage.sha256_bytes(video),
                latents_uri=latents_uri,
                latents_sha256=latents_sha256,
                text_uri=text,
            )
        except Exception as error:
            if fault_of(error) is not Fault.ITEM:
                raise  # The clip may be intact.
            _log.warning("clip %s will be generated again: %s", clip.clip_id, error)
            return None

    def _try(self, clip: Clip) -> Clip:
        attempts = 0
        failure: Exception | None = None
        ruling = Ruling.UNCONFIRMED
        for _ in range(self.recipe.repository.attempts):
            try:
                attempts = self.attempts.begin(clip.clip_id)
            except GenerationError as error:  # Earlier attempts crashed their process.
                failure = failure or error
                break
            try:
                return dataclasses.replace(self._make(clip), attempts=attempts)
            except Exception as error:
                fault = fault_of(error)
                if fault in (Fault.OUTAGE, Fault.SETUP):  # The clip must not be left out of the pairs for this.
                    self.attempts.came_back(clip.clip_id)
                if fault is not Fault.ITEM:
                    raise
                traceback.clear_frames(error.__traceback__)  # The next attempt needs the memory of their tensors.
                failure = error
                referee().end(clip.clip_id)
                ruling = referee().judge(clip.clip_id, error)
                if ruling is not Ruling.UNCONFIRMED or isinstance(error, Rejection) or is_unreadable_input(error):
                    break
        assert failure is not None, "a clip has at least one attempt"
        if ruling is not Ruling.REPEAT:
            self._on_error(clip, failure)
        problem = f"failed {attempts} times: {error_message(failure)}" if attempts else str(failure)
        return dataclasses.replace(clip, attempts=attempts, error=problem)

    def _make(self, clip: Clip) -> Clip:
        self.model_lock.acquire()  # An earlier attempt may have released it.
        latents = self._latents(clip)
        if not torch.isfinite(latents).all():
            raise GenerationError(f"clip {clip.clip_id} has non-finite latents", "check the adapter and the precision")
        with explain_out_of_memory("decoding", self.recipe):
            frames = self.backbone.decode(latents)[0]
        latents = latents.cpu()
        still = self._still_latents(frames) if clip.still_uri else None
        text = retry_outages(lambda: self._stored_text_uri(clip))
        self.model_lock.release()
        if still is not None:
            self._write_latents(str(clip.still_uri), still)
        video_uri, latents_uri = files(clip)
        latents_sha256 = self._write_latents(latents_uri, latents) if self._stores_latents(clip) else None
        video = encode_mp4(frames, self.recipe.sampling.fps)
        video_sha256 = retry_outages(lambda: storage.write_bytes(self.run.path(video_uri), video))
        return dataclasses.replace(
            clip,
            video_uri=video_uri,
            video_sha256=video_sha256,
            latents_uri=latents_uri if latents_sha256 else None,
            latents_sha256=latents_sha256,
            text_uri=text,
        )

    def _stores_latents(self, clip: Clip) -> bool:
        is_held_out = clip.kind in (EVALUATION_CLIP, CURVE_CLIP) and clip.adapter_sha256 is not None
        return self._keeps_all_latents or not is_held_out

    def _still_latents(self, frames: NDArray[np.uint8]) -> torch.Tensor:
        """Return, on the CPU, the latents of a static clip that repeats the first of these frames."""
        return self._encode_video(np.repeat(frames[:1], len(frames), axis=0)).cpu()

    def _write_latents(self, uri: str, latents: torch.Tensor) -> str:
        arrays = {"latents": latents[0].to(torch.float32).numpy()}
        return retry_outages(lambda: storage.write_arrays(self.run.path(uri), arrays))

    def _latents(self, clip: Clip) -> torch.Tensor:
        """Return a clip's latents (1, C, F, H, W), either sampled or encoded from a photo."""
        if clip.kind == STATIC_CLIP:
            return self._photo_latents(clip)
        if "text" in self.backbone.parts:
            text = self._encode_prompt(clip.prompt)
        else:
            text = self._read_tensors(self.store_prompt(clip.prompt))
        quality = quality_of(self.recipe, clip.kind, clip.method)
        steps = sampling_steps(self.recipe, clip.kind, quality)
        backbone = self.backbone.with_quality(quality).with_sampling(
            steps=steps, frames=frames_of(self.recipe, clip.kind)
        )
        with explain_out_of_memory("generation", self.recipe):
            self._use_adapter(clip)
            return backbone.sample_text(text, [clip.seed])

    def _encode_prompt(self, prompt: str) -> TextEmbeddings:
        with explain_out_of_memory("text encoding", self.recipe):
            return self.backbone.encode_prompts([prompt])

    def _encode_video(self, frames: NDArray[np.uint8]) -> torch.Tensor:
        self.model_lock.acquire()
        with explain_out_of_memory("video encoding", self.recipe):
            return self.backbone.encode_video(frames[None])

    def _photo_latents(self, clip: Clip) -> torch.Tensor:
        sampling = self.recipe.sampling
        data = storage.read_bytes(self.run.path(str(clip.photo_uri)))
        with reading_input():
            photo = np.asarray(Image.open(io.BytesIO(data)).convert("RGB"))
        step = self.backbone.model.pixel_step
        size = clip_size(photo.shape[0], photo.shape[1], sampling.height, sampling.width, step)
        return self._encode_video(inflate_photo(photo, frames_of(self.recipe, clip.kind), *size))

    @reading_input()
    def _use_adapter(self, clip: Clip) -> None:
        if clip.adapter_sha256 == self._adapter:
            return
        tensors = None
        if clip.adapter_uri is not None:
            weights, _ = _adapter_files.read(self.run, clip.adapter_uri, clip.adapter_sha256)
            tensors = safetensors.torch.load(weights)
        self.backbone.load_adapter(tensors)
        self._adapter = clip.adapter_sha256

    def _read_tensors(self, uri: str) -> dict[str, torch.Tensor]:
        return {name: torch.from_numpy(array) for name, array in storage.read_arrays(self.run.path(uri)).items()}

    def _stored_text_uri(self, clip: Clip) -> str:
        """Write a clip's text embeddings for training, unless they exist, and return their URI.

        A photo's embeddings are stored per clip, because its caption may describe the person and must be deleted
        together with the photo.
        """
        if clip.kind == STATIC_CLIP:
            if self.recipe.hpo.prompt_contrast:  # HPO has no text encoder, and every person's photos come before it.
                self.store_prompt(NEUTRAL_PROMPT)
            return self._write_embeddings(clip_file(clip, CAPTION_SUFFIX), clip.prompt)
        return self.store_prompt(clip.prompt)

    def store_prompt(self, prompt: str) -> str:
        """Write the embeddings of a prompt that describes no particular person, and return their run-relative URI."""
        if prompt not in self._texts:
            base_sha256 = self.run.stored_base_sha256() or self.backbone.base_sha256
            settings_sha256 = text_settings_sha256(self.recipe, base_sha256)
            self._texts[prompt] = self._write_embeddings(text_uri(prompt, settings_sha256), prompt)
        return self._texts[prompt]

    def _write_embeddings(self, uri: str, prompt: str) -> str:
        if not storage.exists(self.run.path(uri)):
            storage.write_arrays(self.run.path(uri), _arrays(self._encode_prompt(prompt)))
        return uri


def files(clip: Clip) -> tuple[str, str]:
    """Return the paths of a clip's MP4 and latents, relative to the run directory."""
    return clip_file(clip, ".mp4"), clip_file(clip, ".safetensors")


def _arrays(text: TextEmbeddings) -> dict[str, np.ndarray]:
    """Convert text embeddings to NumPy arrays, in float32 because NumPy has no bfloat16."""
    return {n: (t.float() if t.is_floating_point() else t).cpu().numpy() for n, t in text.items()}
