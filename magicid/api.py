"""magicid's Python API: train adapters, submit a run to a cluster, read its status and generate videos.

These functions do the same as the commands `magicid run`, `submit`, `status`, `generate` and `batch`. Each function
imports Ray or torch only when it needs them. docs/python-api.md and docs/batch.md have examples.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal

from magicid.utils.outcomes import BatchResult, BatchVideo, Submission, TrainResult

if TYPE_CHECKING:
    from magicid.operations.status import Status

__all__ = [
    "BatchResult",
    "BatchVideo",
    "Submission",
    "TrainResult",
    "generate",
    "generate_batch",
    "status",
    "submit",
    "train",
]

Location = str | os.PathLike[str]
"""A local path or an fsspec URL."""


def train(
    identities: Location, out: Location, *, recipe: Location = "face-world", overrides: Mapping[str, Any] | None = None
) -> TrainResult:
    """Train one adapter per identity, and block until all are finished. The same call resumes an interrupted run.

    This process becomes the Ray driver. It uses the cluster that it is connected to or runs on, and otherwise starts
    Ray on this machine. Progress is printed to standard output. An identity that fails does not stop the others.

    Args:
        identities: a manifest, or a folder with one folder of photos per person.
        out: the run directory.
        recipe: the name of a shipped recipe, or a TOML file.
        overrides: recipe values by dotted key, such as `{"hpo.steps": 50}`.

    Raises:
        MagicIDError: the run cannot start or continue, or no identity of the manifest can be used.
    """
    from ray_jobs import customize

    return customize.train(os.fspath(identities), os.fspath(out), os.fspath(recipe), dict(overrides or {}))


def submit(
    identities: Location,
    out: Location,
    *,
    recipe: Location = "face-world",
    overrides: Mapping[str, Any] | None = None,
    address: str | None = None,
    working_dir: str | None = None,
    wait: bool = True,
    strict: bool = False,
    log: Callable[[str], object] = lambda text: print(text, end="", flush=True),
    upload_as: str = "",
) -> Submission:
    """Submit a run as a Ray job, or attach to this manifest's job. The jobs of a run's manifests take turns.

    Args:
        identities: a manifest or folder. A relative path is uploaded from this machine with its photos; an absolute
            path or URL must be readable on the cluster.
        out: the run directory, as a URL or an absolute path that all nodes share.
        recipe: the name of a shipped recipe, or a TOML file. A relative path is uploaded if this machine has the file;
            any other path or URL is read on the cluster.
        overrides: recipe values by dotted key.
        address: the URL of the cluster's dashboard. None uses RAY_ADDRESS.
        working_dir: a checkout to upload, for nodes that have magicid's dependencies but not magicid.
        wait: whether to follow the job's log until it ends.
        strict: whether the job fails, with exit code 4, if any identity failed.
        log: receives messages and the job's log, with their line breaks.
        upload_as: a constant name for an uploaded manifest, which then replaces the earlier upload of that name.

    Raises:
        MagicIDError: the job could not be submitted, or a withdrawal in the manifest could not be applied. A job
            that fails is reported in the result instead.
    """
    from ray_jobs.submit import submit_run

    return submit_run(
        os.fspath(identities),
        os.fspath(out),
        os.fspath(recipe),
        dict(overrides or {}),
        address=address,
        working_dir=working_dir,
        wait=wait,
        strict=strict,
        log=log,
        upload_as=upload_as,
    )


def status(run: Location, *, check_consent: bool = True) -> Status:
    """Read a run's state from its directory. No cluster is needed.

    Args:
        check_consent: whether to list the adapters that lack consent. This reads every adapter's manifest.

    Raises:
        StorageError: no run has started there, or it cannot be read.
    """
    from magicid.adapters import refusals
    from magicid.operations.status import read
    from magicid.runs.directory import Run

    location = os.fspath(run)
    return read(Run(location), not_consented=refusals.denied_identities(location) if check_consent else None)


def generate(
    run: Location,
    identity: str,
    prompt: str,
    out: Location,
    *,
    seed: int = 0,
    overrides: Mapping[str, Any] | None = None,
    device: str = "auto",
    quality: Literal["standard", "fast"] | None = None,
    photo: str | None = None,
    continue_video: Location | None = None,
    people: Sequence[str | None] | None = None,
    timestamp_url: str = "",
) -> str:
    """Generate one video of a person in this process, write it to `out` as MP4, and return that location.

    Every call loads the video model, so use `generate_batch` or the endpoint for many videos.

    Args:
        run: the run directory. Its stored recipe gives the model and the sampling settings.
        identity: `ID` for the version that the endpoint serves, `ID@VERSION` or `ID@ALIAS`.
        overrides: recipe values by dotted key, such as `{"sampling.steps": 20}`, or `backbone.path` if the model is in
            another folder on this machine.
        device: a torch device. `auto` uses a GPU if there is one.
        quality: `fast` samples in a few steps with the distillation LoRA of the recipe's `fast` section. None is
            `standard`, unless the recipe sets `fast.by_default` and `overrides` have no key that fast mode ignores.
        photo: the accepted photo with which the video begins, by its name in the run, such as `photo-1.png`. The video
            has the photo's aspect ratio, unless `overrides` set a size.
        continue_video: an MP4 that the person's adapter generated. `out` is that video followed by the new clip.
        people: everyone in the video from left to right, including `identity`, as in `["ada", None]`. None is a
            stranger, whom the base model draws. `photo` excludes it, and `continue_video` allows only strangers
            beside `identity`.
        timestamp_url: an RFC 3161 authority that stamps the video's signature. By default, none is contacted.

    Raises:
        AdapterError: the adapter does not exist, is damaged, or belongs to another base model.
        IdentityError: a person withdrew consent or was deleted.
        MagicIDError: the model or fast mode's LoRA cannot be loaded, the GPU is too small, or `out` cannot be written.
            Also raised if the model cannot start from a frame, the photo or video fails face verification, or the
            clip shows fewer faces than `people` has entries.
        SigningUnavailable: the time-stamp authority has failed for five minutes before the generation. A finished
            video waits for it without a time limit.
    """
    from magicid.operations.video import generate_video

    source = None if continue_video is None else os.fspath(continue_video)
    generate_video(
        os.fspath(run),
        identity,
        prompt,
        os.fspath(out),
        seed,
        dict(overrides or {}),
        device,
        quality,
        photo,
        source,
        people,
        timestamp_url,
    )
    return os.fspath(out)


def generate_batch(
    run: Location,
    out: Location,
    *,
    requests: Location = "",
    prompts: Location = "",
    dry_run: bool = False,
    overrides: Mapping[str, Any] | None = None,
    max_frames: int = 0,
    moderation: Location = "",
    visible_label: bool = False,
    certificate: Location = "",
    private_key: Location = "",
    replace_rejected: bool = False,
    timestamp_url: str = "",
    watermark: bool = False,
    watermarker: str = "",
) -> BatchResult:
    """Generate many videos into the folder `out`, on Ray as `train` does. The same call resumes an interrupted batch.

    Args:
        requests: a table with the columns `person` and `prompt`.
        prompts: instead of `requests`, a file of prompts for every ready person.
        dry_run: whether to only check the rows and estimate their cost.
        overrides: recipe values by dotted key.
        max_frames, moderation, visible_label, certificate, private_key: as in the endpoint's settings.
        replace_rejected: whether to replace the videos of rejected versions, using the versions that are now in use.
        timestamp_url, watermark, watermarker: as in the endpoint's settings.

    Raises:
        MagicIDError: the batch cannot start or continue. A row that fails is reported in the result instead.
    """
    from ray_jobs.generate import generate

    return generate(
        os.fspath(run),
        os.fspath(out),
        requests=os.fspath(requests),
        prompts=os.fspath(prompts),
        dry_run=dry_run,
        overrides=overrides,
        max_frames=max_frames,
        moderation=os.fspath(moderation),
        visible_label=visible_label,
        certificate=os.fspath(certificate),
        private_key=os.fspath(private_key),
        replace_rejected=replace_rejected,
        timestamp_url=timestamp_url,
        watermark=watermark,
        watermarker=watermarker,
    )
