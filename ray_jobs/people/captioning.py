"""Captions checked photos in Ray Data actors, for the people whose recipe sets `sft.auto_caption`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import pyarrow as pa

from magicid._faults import Fault, fault_of
from magicid.errors import BackboneError, GpuMemoryError, MagicIDError, RewardError
from magicid.models import out_of_memory
from magicid.operations.planning import _pools
from magicid.people.captioning import captions
from magicid.recipe import Recipe
from magicid.runs._referee import referee
from magicid.runs.attempts import Attempts
from magicid.runs.directory import Run
from magicid.schema import Identity
from ray_jobs.runtime import job_models, process_limits, worker_activity
from ray_jobs.runtime.cluster import WAITING_TRAINERS, own_device
from ray_jobs.runtime.network import this_node
from ray_jobs.runtime.node_check import check_for
from ray_jobs.runtime.ray_data import map_in_pool, pack_block, unpack_block

if TYPE_CHECKING:
    from magicid.rewards.semantics import SemanticsReward

Outcome = Identity | MagicIDError


def caption(recipe: Recipe, run: Run, job: str, people: Sequence[Identity]) -> Iterator[tuple[str, Outcome]]:
    """Caption these people's photos. Yield each id with the completed `Identity`, which is not stored, or its error.

    Args:
        job: the id of this driver process, under which attempts are counted.
    """
    if gpus := _pools.captioner_gpus(recipe):
        worker_activity.expect_gpus(gpus)
        WAITING_TRAINERS.wait_for_earlier()
    photos = sum(not caption for person in people for caption in person.captions)
    actors = _pools.captioners(recipe, photos)
    arguments = {"recipe": recipe, "run": run, "job": job}
    check = check_for(run, [job_models.CAPTION_MODEL])
    blocks = [[person] for person in people]
    pool = recipe.resources.semantics
    for outcomes in map_in_pool(PhotoCaptioner, arguments, blocks, pool, actors=actors, gpus=gpus, check=check):
        yield from outcomes


class PhotoCaptioner:
    """A Ray Data actor that captions the photos of one person per task.

    If the model cannot be loaded, each person gets that error. The run continues with the people who need no captions.
    """

    def __init__(self, recipe: Recipe, run: Run, job: str) -> None:
        self.recipe = recipe
        self.run = run
        self.attempts = Attempts(run, job, recipe.repository.attempts)
        device = own_device()
        process_limits.limit_threads(recipe.resources.threads)
        self.model: SemanticsReward | RewardError | GpuMemoryError
        try:
            with out_of_memory.explain_out_of_memory("semantics", recipe):
                self.model = captions.load_model(recipe, device)
        except GpuMemoryError as error:  # Ray reports a constructor's error only as text.
            self.model = error
        except (BackboneError, RewardError) as error:
            self.model = RewardError(
                f"photos cannot be captioned: {error.problem}, on node {this_node()}", error.action
            )
        process_limits.limit_memory(recipe.fleet.memory_limit_gib)

    def __call__(self, batch: pa.Table) -> pa.Table:
        (person,) = unpack_block(batch)
        return pack_block([(person.identity_id, self._caption(person))])

    def _caption(self, person: Identity) -> Outcome:
        if isinstance(self.model, GpuMemoryError):
            raise self.model
        if isinstance(self.model, RewardError):
            return self.model
        key = f"PhotoChecker-{person.identity_id}-photos"
        try:
            with (
                self.attempts.trying(key),
                process_limits.time_limit(self.recipe.fleet.clip_limit_s * len(person.photos)),
                out_of_memory.explain_out_of_memory("semantics", self.recipe),
            ):
                captioned = captions.caption_identity(person, self.run, self.model, self.recipe)
        except MagicIDError as error:
            if fault_of(error) is not Fault.ITEM:
                raise  # The person is not at fault.
            referee().judge(key, error)
            return error
        referee().finished(key)
        return captioned
