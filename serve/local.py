"""Serve a run's adapters on this machine, with a web page and an API key.

The API key is $MAGICID_API_KEY if that is set. Otherwise the first start prints a new key, which stays valid after
restarts. Clients can enrol people, who are trained on this machine; `enrolment=false` turns that off.
Pass the webhook secret as $MAGICID_WEBHOOK_SECRET to keep it out of the process list.
"""

from __future__ import annotations

import errno
import io
import json
import logging
import re
import socket
import sys
import textwrap
import time
from collections.abc import Callable, Sequence
from contextlib import redirect_stdout, suppress
from pathlib import Path
from typing import Annotated

import httpx
import typer

from magicid import adapters, storage
from magicid.errors import MagicIDError, StorageError
from magicid.operations.planning.detection import local_gpus
from magicid.recipe import load as load_recipe
from magicid.utils import _help
from ray_jobs.runtime import ray_start
from ray_jobs.runtime.gpus import remember_other_programs
from ray_jobs.runtime.stop_signals import interrupt_on_stop_signals
from serve.enrolment.training_job import import_error, lacks_gpus
from serve.local_access import set_up_access
from serve.middleware import proxy
from serve.moderation.checks import startup_warning
from serve.nodes.checks import NodeChecks
from serve.parts import check
from serve.replica.gpu import fit_to_gpu
from serve.replica.ranks.placement import check_split
from serve.settings import API_CPUS, DISPATCHER_CPUS, MODERATION_CPUS, ServeSettings, load

HOST = "127.0.0.1"


app = typer.Typer(add_completion=False, pretty_exceptions_enable=False, rich_markup_mode="markdown")


@app.command(cls=_help.Command, help=__doc__, context_settings={"ignore_unknown_options": True})
def main(
    context: typer.Context,
    settings: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="RUN|key=value",
            help="The run directory to serve (default: runs/demo), and server settings such as max_batch=2.",
        ),
    ] = None,
    port: int = typer.Option(8000, help="Port to listen on."),
    host: str = typer.Option(HOST, help="IPv4 address to listen at. Put an HTTPS proxy in front of any but loopback."),
    hide_key: bool = typer.Option(False, "--hide-key", help="Never print an API key, for example to a pod's log."),
    list_settings: bool = typer.Option(False, "--list-settings", help="Describe all server settings and exit."),
) -> None:
    """Run `magicid serve`."""
    for text in settings or ():
        if text.startswith("-"):  # Report only the option's name, because its value may be a secret.
            context.fail(f"there is no option {text.partition('=')[0]}; settings are key=value")
    if list_settings:
        for name, field in ServeSettings.model_fields.items():
            typer.echo(f"{name} (default: {json.dumps(field.default)})")
            typer.echo(textwrap.indent(textwrap.fill(field.description or ""), "    "))
    else:
        start(settings or [], port, host, hide_key=hide_key)


def start(arguments: Sequence[str], port: int, host: str = HOST, *, hide_key: bool = False) -> None:
    """Start the server, print its address and API key, and serve until interrupted."""
    try:
        assignments = [text if "=" in text else f"adapters={text}" for text in arguments]
        values = with_run_defaults(dict(text.split("=", 1) for text in assignments))
        settings = load(values)
        if settings.adapters in arguments and not storage.list_folder(settings.adapters)[1]:
            action = f"correct it, or give adapters={settings.adapters} for a run that does not exist yet"
            raise StorageError(f"there is no run {settings.adapters}", action)
        check_split(settings)
        check(settings)
        if warning := startup_warning(settings, load_recipe(settings.recipe)):
            report_progress(f"warning {warning}")
        values = with_local_defaults(values)
        settings = load(values)
        if not ray_start.cluster_address():  # On a cluster, the new server replaces a running one.
            check_port(port, host)
            fit_to_gpu(settings)  # Reject a GPU that is too small or too old before Ray starts.
            remember_other_programs()
            checks = NodeChecks(settings, socket.gethostname())  # The server's processes would wait for a repair.
            checks.check_video_model(checks.run_models())
            checks.check_recogniser()
        identities = adapters.list_identities(settings.adapters)
        key = set_up_access(settings, identities, hide_key=hide_key)
        serve_until_interrupted(values, port, lambda: print_summary(settings, identities, key, port, host), host)
    except MagicIDError as error:
        print(f"error {error}", file=sys.stderr)
        sys.exit(2)
    except KeyboardInterrupt:
        sys.exit(130)


def with_run_defaults(values: dict[str, str]) -> dict[str, str]:
    """Fill in the `recipe` and `replica_gpus` settings from the `recipe.toml` of the local run that is served.

    Nothing changes if `recipe` is already set or the run has no such file. An explicit `replica_gpus` is preserved.
    """
    recipe = Path(values.get("adapters", ServeSettings.model_fields["adapters"].default)) / "recipe.toml"
    if "recipe" not in values and recipe.is_file():
        values["recipe"] = str(recipe)
        if load_recipe(recipe).resources.generator.gpus:
            values.setdefault("replica_gpus", "1")
    return values


def with_local_defaults(values: dict[str, str]) -> dict[str, str]:
    """Fill in the `enrolment` and `min_replicas` settings for a server on this machine.

    Enrolment is enabled if the run is writable, its rewards can be imported and Ray is started here. One replica is
    kept running, unless it would hold the GPUs that training needs.
    """
    settings = load(values)
    enrolment = settings.enrolment
    if "enrolment" not in values and not ray_start.cluster_address():
        try:
            storage.check_writable(settings.adapters)
            enrolment = True
        except StorageError as error:
            report_progress(f"enrolment is disabled, because the run is not writable: {error.problem}")
    if enrolment and not settings.ray_jobs_address and (problem := import_error(settings)):
        enrolment = settings.enrolment  # An operator who asked for it may train the queue with another job.
        report_progress(f"{'enrolled people cannot be trained' if enrolment else 'enrolment is disabled'}: {problem}")
    min_replicas = int(values.get("min_replicas", 1))
    if enrolment and min_replicas and settings.replica_gpus and not settings.ray_jobs_address:
        resources = load_recipe(settings.recipe).resources
        gpus = len(local_gpus())
        if gpus and lacks_gpus(resources, gpus, min_replicas * settings.replica_gpus):
            if "min_replicas" in values:
                report_progress("enrolled people cannot be trained while replicas hold the GPUs: lower min_replicas")
            else:
                min_replicas = 0
                idle = f"the first video loads the model, which is unloaded after idle_s={settings.idle_s:g} seconds"
                report_progress(f"serving and training share the GPU: {idle}; min_replicas=1 keeps it loaded")
    return values | {"enrolment": str(enrolment), "min_replicas": str(min_replicas)}


def check_port(port: int, host: str = HOST) -> None:
    """Check that the port is free. Otherwise two servers would share it, and each would get half of the requests.

    Raises:
        MagicIDError: The port is in use or invalid, or the host is not this machine.
    """
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except (OSError, OverflowError) as error:
            if isinstance(error, socket.gaierror) or getattr(error, "errno", None) == errno.EADDRNOTAVAIL:
                raise MagicIDError(f"{host} is no IPv4 address of this machine", "give another --host") from error
            problem = f"port {port} cannot be used: {getattr(error, 'strerror', error)}"
            raise MagicIDError(problem, "stop the process that uses it, or give another --port") from error


def check_resources(settings: ServeSettings) -> None:
    """Raise MagicIDError if the replicas do not fit on this machine, because Ray Serve would wait forever."""
    import ray

    if settings.ranks > 1 and settings.ranks > (gpus := ray.cluster_resources().get("GPU", 0)):
        raise MagicIDError(f"replica_gpus={settings.ranks} exceeds this machine's {gpus:g} GPUs", "lower replica_gpus")
    other_cpus = (API_CPUS + (MODERATION_CPUS if settings.moderation else 0)) * settings.api_replicas + DISPATCHER_CPUS
    for name, per_replica, reserved in (("CPU", settings.replica_cpus, other_cpus), ("GPU", settings.replica_gpus, 0)):
        setting = f"replica_{name.lower()}s"
        available = ray.cluster_resources().get(name, 0) - reserved
        if (needed := settings.min_replicas * per_replica) > available:
            problem = f"min_replicas={settings.min_replicas} and {setting}={per_replica:g} need {needed:g} {name}s"
            raise MagicIDError(
                f"{problem}: this machine has {available:g} for them", f"lower {setting} or min_replicas"
            )


def report_progress(text: str) -> None:
    """Print a startup message to stderr. Stdout is reserved for the address and the key."""
    print(text, file=sys.stderr, flush=True)


def print_summary(settings: ServeSettings, identities: list[str], key: str, port: int, host: str = HOST) -> None:
    """Print the server's address, its identities and the API key."""
    address = f"http://{host}:{port}"
    trainers = "the page or `magicid run`" if settings.enrolment else "`magicid run`"
    placeholder = f"none yet, {trainers} trains them; only the base model is served"
    print(f"magicid serves {len(identities)} identities of {settings.adapters} at {address}")
    print(f"identities  {', '.join(identities) or placeholder}")
    print(f"page        {address}/")
    print(f"key         {key}")
    print("Ctrl-C ends it; the database and videos stay in " + settings.data, flush=True)


def serve_until_interrupted(values: dict[str, str], port: int, ready: Callable[[], None], host: str = HOST) -> None:
    """Run the application on a new local Ray instance, or on the cluster at RAY_ADDRESS, until Ctrl-C or SIGTERM."""
    import ray
    from ray import serve

    from serve.app import app

    settings = load(values)
    application = app(dict(values))
    for name in ("ray", "ray.serve"):
        logging.getLogger(name).setLevel(logging.ERROR)
    interrupt_on_stop_signals()
    ray_start.start_ray(jobs_api=settings.enrolment and not settings.ray_jobs_address)
    if not ray_start.cluster_address():  # An existing cluster may autoscale, so it is not checked.
        check_resources(settings)
    session = ray.get_runtime_context()
    logs = Path(session.get_temp_dir(), session.get_session_name(), "logs").resolve()
    report_progress(f"logs of all processes are in {logs}")
    report_progress("starting Ray Serve ...")
    variables = {
        proxy.VARIABLE: proxy.CALLBACK,  # This passes the middleware to all nodes of a cluster.
        "RAY_SERVE_PROXY_READY_CHECK_TIMEOUT_S": "60",  # A busy machine needs more than Ray's default of 5 s.
    }
    serve.start(
        http_options={"host": host, "port": port},
        logging_config={"log_level": "WARNING"},
        controller_options={"runtime_env": {"env_vars": variables}},
    )
    report_progress("starting the API and loading the video model ...")
    try:
        try:
            serve.run(application, name="magicid", route_prefix="/")
        except RuntimeError as error:  # Its message names only the deployment, not the cause.
            status = serve.status().applications["magicid"]
            cause = startup_error(
                [status.message, *(per_replica.message for per_replica in status.deployments.values())]
            )
            raise MagicIDError(
                f"the endpoint did not start: {cause}", "see the logs in the folder named above"
            ) from error
        wait_until_open(port, host=host)
        ready()
        while True:
            time.sleep(3600)
    except KeyboardInterrupt:
        # Serve's controller ends by killing itself, which Ray prints as a failed task. Real problems go to stderr.
        with redirect_stdout(io.StringIO()):
            serve.shutdown()
            ray.shutdown()


def wait_until_open(port: int, timeout_s: float = 60, host: str = HOST) -> None:
    """Wait until the proxy forwards requests to the API, which can be seconds after Ray Serve reports it as running.

    If the port cannot be reached, return at once, because the proxy of a cluster may be on another machine.
    """
    deadline = time.monotonic() + timeout_s
    with suppress(httpx.TransportError), httpx.Client(trust_env=False, timeout=timeout_s) as client:
        while client.get(f"http://{host}:{port}/healthz").status_code == 503 and time.monotonic() < deadline:
            time.sleep(0.1)


def startup_error(messages: Sequence[str]) -> str:
    """Return the last exception message in Ray Serve's status messages, or the first message if there is none."""
    errors = re.findall(r"^[\w.]+(?:Error|Exception): (.+)", "\n".join(messages), re.MULTILINE)
    return errors[-1] if errors else messages[0]


if __name__ == "__main__":
    app()
