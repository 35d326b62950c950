"""The main job: photos of people in, one video adapter each out.

    python -m ray_jobs.customize --recipe face-world --identities examples/identities --out runs/demo

`method.py` is the way of a wave of people, `waves.py` says who is in the next one. Two waves are under way at a time,
so that one is trained while clips of the other are made. The same command resumes. A bad photo, clip or identity is
reported and set aside; the exit code is not 0 only when nothing could be done.
"""

from __future__ import annotations

import os
import signal
import sys
import time
import traceback
import uuid
from collections.abc import Collection, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait

import ray
import typer
from rich.console import Console
from rich.text import Text

from magicid import recipe, storage
from magicid.backbones import base_sha256
from magicid.backbones.prompt_length import prompt_length
from magicid.clips import prompts
from magicid.errors import MagicIDError, cause
from magicid.models.inspection.loaders import check_model
from magicid.models.locations import is_remote, model_locations, require, resolve
from magicid.people.manifests import ManifestRow
from magicid.planning import plan
from magicid.recipe import Recipe
from magicid.runs.attempts import Attempts
from magicid.runs.directory import Run
from magicid.runs.lease import Lease
from magicid.runs.ledger import Ledger
from magicid.schema import Prompt
from magicid.training import loggers
from ray_jobs import method
from ray_jobs.arrivals import Arrivals
from ray_jobs.cluster import check_list, connect, run_location, submission, with_shared_gpus
from ray_jobs.gpus import fit_to_cluster
from ray_jobs.job import Job
from ray_jobs.monitoring.accounts import Accounts
from ray_jobs.monitoring.metrics import FleetMetrics
from ray_jobs.monitoring.progress import Display
from ray_jobs.monitoring.summary import summarise, write_report
from ray_jobs.monitoring.tracing import Traces, provider
from ray_jobs.waves import wave_size, waves_at_once

LOOK_S = 5.0  # how often the driver looks after its waves


def customize(
    settings: Recipe, people: str, out: str, console: Console | None = None, explicit: Collection[str] = ()
) -> int:
    """Run the whole job on the connected Ray cluster, and return the number of adapters published.

    Args:
        explicit: dotted recipe keys that the user set, which are not changed to fit the GPU.
    """
    run = Run(run_location(out))
    if shared := settings.fleet.shared_clips:
        settings = settings.with_overrides({"fleet.shared_clips": run_location(shared, "fleet.shared_clips")})
    loggers.check(settings.training.loggers)
    for key, location in model_locations(settings).items():  # what is missing or of no use is said now, not after hours
        require(location)
        if not is_remote(location):
            check_model(key, resolve(location), settings.backbone.kind)
    with Display(console) as display:
        stored, settings = fit_to_cluster(settings, run, explicit, display.say)
        run.open(stored, base_sha256(settings))
        for key in settings.without_effect():
            display.say(f"{key} has no effect any more: leave it out", "yellow")
        if planned := plan.of_run(settings):
            display.say(plan.sentence(planned))
        lease = Lease.take(run, settings.fleet.lease_s, display.say, submission())
        try:
            return _drive(with_shared_gpus(settings), run, people, display, lease)
        finally:
            lease.release()


def _drive(settings: Recipe, run: Run, people: str, display: Display, lease: Lease) -> int:
    name, book = uuid.uuid4().hex[:12], Ledger(run, lease.fence, may_write=lease.check)
    accounts = Accounts(settings, run, book, display, FleetMetrics(), Traces(run.location, provider()))
    try:
        storage.remove(run.path("attempts"))  # those of drivers that were killed: tries count within one start
        if not run.has("prompts.parquet"):
            run.write("prompts.parquet", prompts.load_prompts(settings.prompts), Prompt)
        every_prompt = run.read("prompts.parquet", Prompt)
        tell_long_prompts(every_prompt, accounts)
        arrivals = Arrivals(accounts, people, name)
        job = Job(settings, run, base_sha256(settings), every_prompt, lease, accounts, arrivals, name)
        arrivals.begin()
        customize_everybody(job)
    finally:
        accounts.traces.close()
        book.close()
    report = write_report(accounts)
    Attempts(run, name, 0).forget()
    storage.remove(run.path("ray_train"))
    return summarise(accounts, people, report)


def customize_everybody(job: Job) -> None:
    """Wave after wave, until nobody is left."""
    arrivals, accounts, fleet = job.arrivals, job.accounts, job.recipe.fleet
    waves: dict[Future[None], list[ManifestRow]] = {}
    threads, looked = ThreadPoolExecutor(), time.monotonic()
    while True:
        job.lease.check()
        if time.monotonic() - looked > fleet.manifest_s:
            arrivals.look()
            looked = time.monotonic()
        gpus = ray.cluster_resources().get("GPU", 0.0)
        while len(waves) < waves_at_once(gpus):
            if not (rows := arrivals.take(wave_size(job.recipe, gpus))):
                break
            waves[threads.submit(method.customize, job, rows)] = rows
        if not waves:
            return
        over, _ = wait(waves, min(LOOK_S, fleet.manifest_s), FIRST_COMPLETED)
        for wave in over:
            arrivals.give_back(waves.pop(wave))
            wave.result()
        accounts.report()


def tell_long_prompts(every_prompt: Sequence[Prompt], accounts: Accounts) -> None:
    """Report the prompts that the video model reads only in part; the run goes on with them."""
    for prompt in every_prompt:
        length = prompt_length(accounts.recipe, prompts.for_class(prompt.text, "person"))
        if length.too_long:
            accounts.set_aside(
                "prompt", prompt.prompt_id, MagicIDError(f"it {length}", "begin a run with shorter ones")
            )


app = typer.Typer(add_completion=False, pretty_exceptions_enable=False)


@app.command(context_settings={"allow_extra_args": True, "ignore_unknown_options": True})
def main(
    context: typer.Context,
    identities: str = typer.Option(
        ..., help="folder of folders, or a JSONL, CSV or Parquet manifest, on any fsspec URL"
    ),
    out: str = typer.Option(..., help="run directory, on any fsspec URL; the same one resumes"),
    recipe_name: str = typer.Option("face-world", "--recipe", help="a shipped recipe or a .toml file"),
) -> None:
    """Customise every identity. Any recipe key can follow as --section.key=value."""
    console, code = Console(), 2
    try:
        run = Run(run_location(out))
        check_list(identities)
        overrides = recipe.parse_overrides(context.args)
        settings, explicit = run.recipe_for(recipe_name, overrides), recipe.explicit_keys(recipe_name, overrides)
        connect(settings)
        signal.signal(signal.SIGTERM, signal.default_int_handler)  # `ray job stop`
        code = 0 if customize(settings, identities, out, console, explicit) else 1
    except MagicIDError as error:
        console.print(Text(f"error {error}", style="red"), soft_wrap=True)
    except KeyboardInterrupt:
        console.print(Text("stopped; run the same command again to go on", style="yellow"))
        code = 3
    except ray.exceptions.RayError as error:
        console.print(Text(f"error {cause(error)} — run the same command again to go on", style="red"), soft_wrap=True)
    except Exception:
        traceback.print_exc()
    if code > 1:  # Python would wait for the threads of waves that are under way
        sys.stdout.flush()
        os._exit(code)
    sys.exit(code)


if __name__ == "__main__":
    app()
