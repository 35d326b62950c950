"""Runs `magicid evaluate` on Ray Data, to measure clips that other methods generated.

    python -m ray_jobs.evaluate --clips DIR --identities M --name ID-Animator --out RESULTS --recipe hunyuan-480p

Each actor holds all metric networks, so a clip is decoded only once. Rows are written as they arrive, and clips that
already have a row are not measured again.
"""

from __future__ import annotations

from typing import Any

import pyarrow as pa
import ray
import typer

from magicid import recipe
from magicid._faults import GivenUp
from magicid.evaluation import folder, resumable
from magicid.evaluation._foreign_clips import failed_row, measure_foreign_clip
from magicid.evaluation.metrics import Metrics
from magicid.operations._node_check import Requirements
from magicid.operations.planning._pools import photo_checkers
from magicid.recipe import Recipe
from magicid.runs._referee import referee
from magicid.schema import MetricRow
from magicid.utils import _help
from magicid.utils.terminal import OVERRIDES, exits_on_error
from ray_jobs.clips.stages import MeasureClips
from ray_jobs.runtime import job_models
from ray_jobs.runtime.cluster import connect, own_device
from ray_jobs.runtime.node_check import NodeCheck, checking_nodes
from ray_jobs.runtime.process_limits import limit_threads, time_limit
from ray_jobs.runtime.ray_data import map_in_pool, pack_block, unpack_block, usable_cpus


class MeasureForeign:
    """A Ray Data actor that computes the evaluation metrics of clips that were generated outside magicid.

    `people` is the ObjectRef of the people's reference faces, and `method` labels the result rows.
    """

    def __init__(self, recipe: Recipe, people: Any, method: str, check: NodeCheck) -> None:
        limit_threads(recipe.resources.threads)
        self.metrics = Metrics.from_recipe(recipe, device=own_device())
        self.limit_s = recipe.fleet.clip_limit_s
        self.people = ray.get(people)
        self.method = method
        self.check = check

    def __call__(self, batch: pa.Table) -> pa.Table:
        clips: list[folder.ForeignClip] = unpack_block(batch)
        self.check.require_files([clip.location for clip in clips])  # A stored error would never be measured again.
        return pack_block([self._measure(clip) for clip in clips])

    def _measure(self, clip: folder.ForeignClip) -> MetricRow:
        """Return a clip's metrics, or a row with its error.

        A failure may come from the clip or from a broken GPU. The referee tracks each clip's attempts for the whole
        job, so that a failed clip runs once more on another GPU.
        """
        errors: list[Exception] = []
        try:
            referee().begin(clip.clip_id)
        except GivenUp as error:  # The clip has already failed on two GPUs, or keeps crashing the only one.
            return failed_row(clip, self.method, error)
        with time_limit(self.limit_s):
            row = measure_foreign_clip(clip, self.people, self.metrics, self.method, errors.append)
        referee().end(clip.clip_id)  # The clip has not crashed this process.
        if errors:
            referee().judge(clip.clip_id, errors[0])  # This decides whether the clip or the GPU is to blame.
        else:
            referee().finished(clip.clip_id)  # A result shows that this GPU works.
        return row


def evaluate(settings: Recipe, clips: str, identities: str, name: str, out: str) -> int:
    """Measure a folder of clips on the connected cluster, and return the number of new rows, including errors."""
    metrics = Metrics.from_recipe(settings)
    waiting, people = resumable.prepare(settings, metrics, clips, identities, out)
    if not waiting:
        return 0
    pool = settings.resources.identity  # The metrics use the photo check's settings and size.
    gpus = MeasureClips.gpu_share(settings)
    # Each node must be able to load the metric networks. It needs no access to `out`, which only the driver writes.
    with checking_nodes(Requirements(settings, job_models.of_evaluation(settings))) as check:
        arguments = {"recipe": settings, "people": ray.put(people), "method": name, "check": check}
        blocks = list(resumable.parts(waiting))
        actors = photo_checkers(settings, len(blocks), usable_cpus(settings.fleet))
        for rows in map_in_pool(MeasureForeign, arguments, blocks, pool, actors=actors, gpus=gpus, check=check):
            resumable.save(out, rows)
    return len(waiting)


app = typer.Typer(add_completion=False, pretty_exceptions_enable=False)


@app.command(cls=_help.Command, context_settings=OVERRIDES)
@exits_on_error
def main(
    context: typer.Context,
    clips: str = resumable.CLIPS,
    identities: str = resumable.IDENTITIES,
    name: str = resumable.NAME,
    out: str = resumable.OUT,
    recipe_name: str = resumable.RECIPE,
) -> None:
    """Measure clips that another method generated. Override any recipe key with --section.key=value."""
    settings = recipe.load(recipe_name, recipe.parse_overrides(context.args))
    connect(settings)
    done = evaluate(settings, clips, identities, name, out)
    typer.echo(f"{done} clips measured; rows in {out}")


if __name__ == "__main__":
    app()
