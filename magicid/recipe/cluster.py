"""Recipe sections for a run's cluster resources and scheduling. These settings do not affect the results."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

import pydantic
from pydantic import Field

from magicid.recipe.hashing import NoEffect, NotHashed, StoredIfUsed
from magicid.recipe.section import Section
from magicid.schema import REWARD_NAMES


class Pool(Section):
    """One Ray Data actor pool."""

    min_size: Annotated[int, NoEffect()] = Field(
        1, ge=1, description="Accepted for older recipes, but without effect: pools scale with their work."
    )
    max_size: int = Field(
        1,
        ge=0,
        description="Under `generator`, the maximum number of generators and of each kind of scorer; 0 means no limit. "
        "Under `identity`, the maximum number of processes that check photos; with 0, they take up to half of the "
        "CPUs that the cluster has, or is assumed to get from an autoscaler. Under `semantics`, the maximum number "
        "that caption photos. It has no effect under `motion`.",
    )
    cpus: float = Field(1, gt=0, description="CPUs that each process requests from Ray.")
    gpus: float = Field(
        0,
        ge=0,
        description="Fraction of a GPU that each process requests from Ray. 0 runs it on the CPU. If a generator, "
        "motion scorer or prompt scorer uses a GPU and you did not set this key, the job raises it to the fraction of "
        "the GPU's memory that the process needs.",
    )


class ExtraPool(Section):
    """The resources that replace those of an extra reward's class."""

    cpus: Annotated[float | None, StoredIfUsed()] = Field(None, gt=0)
    gpus: Annotated[float | None, StoredIfUsed()] = Field(None, ge=0, le=1)


def gpus_key(reward: str) -> str:
    """Return the recipe key of the GPU fraction that a reward's scorer requests."""
    return f"resources.{reward}.gpus" if reward in REWARD_NAMES else f"resources.extra.{reward}.gpus"


class Resources(Section):
    """How many processes run, and the CPUs and GPUs that each requests."""

    slots: int = Field(
        1,
        ge=0,
        description="Maximum number of identities of a wave that train at the same time. 0 means no limit.",
    )
    workers_per_slot: int = Field(1, ge=1, description="Number of data-parallel workers that train one identity.")
    worker_cpus: float = Field(1, gt=0, description="CPUs that each training worker requests from Ray.")
    worker_gpus: float = Field(0, ge=0, description="GPUs that each training worker requests from Ray.")
    threads: int = Field(0, ge=0, description="Torch threads per process. 0 keeps torch's default.")
    max_failures: int = Field(3, ge=0, description="Retries of a training that fails without making progress.")
    generator: Pool = Pool()
    identity: Pool = Pool()
    motion: Pool = Pool()
    semantics: Pool = Pool()
    extra: Annotated[dict[str, ExtraPool], StoredIfUsed()] = Field(
        {}, description="Maps an extra reward's `name` to `cpus` and `gpus`, which override the class's values."
    )

    def pool_cpus(self, rewards: Iterable[str] = REWARD_NAMES) -> float:
        """Return the total CPUs needed to run one clip generator plus one scorer for each named built-in reward."""
        pools: list[Pool] = [self.generator, *(getattr(self, name) for name in rewards)]
        return sum(pool.cpus for pool in pools)


class Fleet(Section):
    """Scheduling between tenants and identities, and time limits."""

    weights: dict[str, float] = Field(
        {}, description="Fair-share weight of each owner (tenant). An owner that is not listed has weight 1."
    )
    quotas: dict[str, int] = Field(
        {},
        description="Maximum number of identities in training for each owner. An unlisted owner has no limit.",
    )
    ageing_s: float = Field(3600, gt=0, description="Seconds of waiting that count as much as one level of priority.")
    deadline_lead_s: float = Field(
        86400,
        ge=0,
        description="Seconds before its deadline at which an identity moves ahead of its owner's other identities.",
    )
    window: int = Field(
        0,
        ge=0,
        description="Maximum number of identities in training across all waves. 0 derives it from the number of GPUs, "
        "and lets the waves grow with the backlog.",
    )
    spread: Annotated[bool, NotHashed()] = Field(
        True,
        description="Whether a person's clips and training spread over idle GPUs. Adapters arrive sooner, but cost "
        "more GPU-seconds.",
    )
    sft_gpus: Annotated[int, NotHashed()] = Field(
        4,
        ge=1,
        description="Maximum number of idle GPUs of one node that share a person's SFT. Only the steps on whole clips "
        "get faster, but all of these GPUs are charged throughout. Masked SFT has no such steps, and takes one GPU.",
    )
    hpo_gpus: Annotated[int, NotHashed()] = Field(
        8, ge=1, description="Maximum number of idle GPUs of one node that share a person's HPO."
    )
    manifest_s: float = Field(
        30,
        gt=0,
        description="Seconds between checks of the manifest and of pending commands. They are also checked before "
        "each stage.",
    )
    lease_s: float = Field(60, gt=0, description="Seconds without a heartbeat after which a driver loses its run.")
    slot_idle_s: Annotated[float, NoEffect()] = Field(
        120, ge=0, description="Accepted for older recipes, but without effect: training workers never wait for work."
    )
    clip_limit_s: float = Field(
        0,
        ge=0,
        description="Seconds that one clip may take in one stage before its process is ended. 0 means no limit. "
        "A larger video gets proportionally more, and generation gets at least three times its estimate for the GPU.",
    )
    step_limit_s: float = Field(
        0, ge=0, description="Seconds that one training step may take before its process is ended. 0 means no limit."
    )
    load_limit_s: Annotated[float, StoredIfUsed(), NotHashed()] = Field(
        3600,
        ge=0,
        description="Seconds that a worker or a replica may take to load its models before its process is ended. "
        "They count from a download's last progress. 0 means no limit.",
    )
    memory_limit_gib: float = Field(
        0,
        ge=0,
        description="Host memory in GiB that a worker may allocate after it has loaded its models. 0 means no limit. "
        "With a limit, a GPU waits while each clip is encoded and scored. A limit requires Linux.",
    )
    shared_clips: str = Field(
        "", description="Folder or fsspec URL in which runs share the base model's clips. Empty disables sharing."
    )
    report_identities: int = Field(50, ge=1, description="Number of identities that report.html shows in full.")

    @pydantic.field_validator("weights", "quotas")
    @classmethod
    def _positive(cls, value: dict[str, float]) -> dict[str, float]:
        if any(number <= 0 for number in value.values()):
            raise ValueError("each must be above 0")
        return value
