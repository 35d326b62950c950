"""A driver without Ray that is advanced one step at a time, so that other events can happen during a stage.

Who is admitted, the ledger, clip ids, tables and publishing are the product's. Only the models are replaced: photos,
clips and weights are a few bytes that contain the person's owner, by which the state machine recognises their data.
"""

from __future__ import annotations

import io
import time
from contextlib import suppress
from dataclasses import replace

import numpy as np
import safetensors.numpy
from opentelemetry.trace import NoOpTracerProvider
from rich.console import Console

from magicid import adapters, storage
from magicid.clips import wanted
from magicid.errors import MagicIDError
from magicid.people.manifests import ManifestRow
from magicid.recipe import Recipe
from magicid.runs.attempts import Attempts
from magicid.runs.directory import SENT_LIST, Run, clip_file, identity_uri, training_uri
from magicid.runs.ledger import Ledger
from magicid.schema import Identity, Prompt, Rejected, ScoredClip
from ray_jobs.clips.rows import keep
from ray_jobs.monitoring.accounts import Accounts
from ray_jobs.monitoring.progress import Display
from ray_jobs.monitoring.tracing import Traces
from ray_jobs.scheduling.arrivals import Arrivals
from ray_jobs.scheduling.waves import next_wave
from ray_jobs.steps import short_tasks
from tests.ray_jobs.instant import NoMetrics

BASE_SHA256 = "b" * 64
PROMPTS = [Prompt("p1", "a {class_word} walks", "training")]
STAGES = ("check", "sft", "publish")


def weights(text: str) -> bytes:
    """Return a LoRA file that contains the text."""
    return safetensors.numpy.save({"transformer.proj.lora_A.weight": np.frombuffer(text.encode(), np.uint8)})


class Driver:
    """One start of the job.

    Attributes:
        started: The rows of the people who were admitted to the stage that is now running.
        published: The version that the last step published, by identity id.
    """

    def __init__(self, run: Run, recipe: Recipe, fence: int) -> None:
        self.run = run
        self.recipe = recipe
        self.job = f"start{fence}"
        self.accounts = Accounts(
            recipe,
            run,
            Ledger(run, fence, every_s=0),
            Display(Console(file=io.StringIO(), quiet=True)),
            NoMetrics(),
            Traces(run.location, NoOpTracerProvider()),
            time.time,
        )
        self.arrivals = Arrivals(self.accounts, run.path(SENT_LIST), self.job)
        self.arrivals.begin()
        self.started: list[ManifestRow] = []
        self.published: dict[str, str] = {}
        self._wave: list[ManifestRow] = []
        self._stage = len(STAGES)

    def step(self) -> None:
        """Finish the running stage, as workers do that know nothing of later events, and start the next stage."""
        self.published = {}
        for row in self.started:
            with suppress(MagicIDError):  # A deletion has removed the stage's input.
                getattr(self, f"_{STAGES[self._stage]}")(row)
        self._stage += 1
        self.arrivals.refresh()
        if self._stage >= len(STAGES) or not self.started:
            self.arrivals.finish_wave(self._wave)
            self._wave = self.started = self.arrivals.start_chosen(self._choose_two_people)
            self._stage = 0
        admitted = self.arrivals.still_wanted([row.id for row in self.started])
        self.started = [row for row in self.started if row.id in admitted]
        self.accounts.ledger.flush()
        self.run.write("rejected.parquet", self.accounts.rejected, Rejected)

    def _choose_two_people(self, rows, records, now) -> list[ManifestRow]:
        return next_wave(rows, records, self.accounts.recipe.fleet, 2, now)

    def _check(self, row: ManifestRow) -> None:
        with Attempts(self.run, self.job, 9).trying(f"PhotoChecker-{row.id}-photos"):
            photo = f"identities/{row.id}/photo-0.png"
            storage.write_bytes(self.run.path(photo), row.owner.encode())
            self.run.write(identity_uri(row.id), [Identity(row.id, row.owner, [photo], consent=row.consent)], Identity)

    def _sft(self, row: ManifestRow) -> None:
        uri = training_uri(row.id, "sft", adapters.WEIGHTS_NAME)
        data = weights(f"{row.owner}'s adapter")  # Damage to the last byte must not change the owner's name.
        adapter = wanted.AdapterFile(uri, storage.write_bytes(self.run.path(uri), data))
        person = Identity(row.id, row.owner, [])
        clips = wanted.trained_clips(self.recipe, BASE_SHA256, PROMPTS, person, adapter)
        for clip in clips:  # The file comes before its row, so a kill in between leaves a clip that no table names.
            storage.write_bytes(self.run.path(clip_file(clip, ".mp4")), row.owner.encode())
        keep(self.run, [ScoredClip(**vars(replace(clip, video_uri=clip_file(clip, ".mp4")))) for clip in clips])

    def _publish(self, row: ManifestRow) -> None:
        adapter = short_tasks.adapter_file(self.run, training_uri(row.id, "sft", adapters.WEIGHTS_NAME))
        manifest = adapters.AdapterManifest(BASE_SHA256, "recipe", 1, 1, owner=row.owner, consent=row.consent or "")
        version = short_tasks.publish(self.run, row.id, adapter, manifest, range(0)).published
        self.published[row.id] = version
        self.accounts.published(row.id, version, 1, promoted=True)
        self.accounts.done(row.id)
