"""The endpoint on this machine, with the adapters of a run (by default the demo's) and a key to use it.

    magicid serve [--port 8000] [RUN] [key=value ...]

The key is $MAGICID_API_KEY, or one that the first start prints: no later one replaces it. Settings are those of
`serve.settings.ServeSettings`. As $MAGICID_WEBHOOK_SECRET the webhooks' secret is in no list of processes.
"""

from __future__ import annotations

import argparse
import logging
import math
import re
import socket
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from magicid import adapters, storage
from magicid.errors import MagicIDError, StorageError
from magicid.recipe import load as load_recipe
from ray_jobs import ray_start
from serve.local_access import set_up_access
from serve.middleware import proxy
from serve.parts import check
from serve.replica.gpu import fit_to_gpu
from serve.settings import API_CPUS, DISPATCHER_CPUS, ServeSettings, load

HOST = "127.0.0.1"


def main() -> None:
    """Start, print the address and the key, and serve until interrupted."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--port", type=int, default=8000)
    parser.add_argument("settings", nargs="*", metavar="RUN or key=value")
    options, unknown = parser.parse_known_intermixed_args()
    if unknown:  # by name alone: a value may be a secret
        parser.error(f"there is no option {unknown[0].partition('=')[0]}; settings are key=value")
    try:
        given = [text if "=" in text else f"adapters={text}" for text in options.settings]
        values = {"min_replicas": "1", **dict(text.split("=", 1) for text in given)}
        settings = load(as_trained(values))
        if settings.adapters in options.settings and not storage.list_folder(settings.adapters)[1]:
            action = f"correct it, or give adapters={settings.adapters} for a run that is still to come"
            raise StorageError(f"there is no run {settings.adapters}", action)
        check(settings)
        if not ray_start.cluster_address():  # there, an endpoint that runs is replaced
            check_port(options.port)
            fit_to_gpu(settings)  # rejects a GPU that is too small or too old, before Ray starts
        identities = adapters.list_identities(settings.adapters)
        key = set_up_access(settings, identities)
        serve_until_interrupted(values, options.port, lambda: announce(settings, identities, key, options.port))
    except MagicIDError as error:
        print(f"error {error}", file=sys.stderr)
        sys.exit(2)
    except KeyboardInterrupt:
        sys.exit(130)


def as_trained(values: dict[str, str]) -> dict[str, str]:
    """The settings, with the video model that a run on this machine was made with where none is named."""
    recipe = Path(values.get("adapters", "")) / "recipe.toml"
    if "adapters" in values and "recipe" not in values and recipe.is_file():
        values["recipe"] = str(recipe)
        if gpus := load_recipe(recipe).resources.generator.gpus:
            values.setdefault("replica_gpus", str(math.ceil(gpus)))
    return values


def check_port(port: int) -> None:
    """See that nobody listens there: two endpoints would share the port, and each get half of the requests.

    Raises:
        MagicIDError: somebody does.
    """
    with socket.socket() as free:
        free.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            free.bind((HOST, port))
        except (OSError, OverflowError) as error:
            problem = f"port {port} cannot be used: {getattr(error, 'strerror', error)}"
            raise MagicIDError(problem, "end the endpoint that has it, or give another --port") from error


def check_room(settings: ServeSettings) -> None:
    """See that the replicas fit on this machine: Ray Serve would wait for a larger one. Raises MagicIDError."""
    import ray

    others = API_CPUS * settings.api_replicas + DISPATCHER_CPUS
    for name, each, taken in (("CPU", settings.replica_cpus, others), ("GPU", settings.replica_gpus, 0)):
        setting, there = f"replica_{name.lower()}s", ray.cluster_resources().get(name, 0) - taken
        if (wanted := settings.min_replicas * each) > there:
            problem = f"min_replicas={settings.min_replicas} and {setting}={each:g} want {wanted:g} {name}s"
            raise MagicIDError(f"{problem}: this machine has {there:g} for them", f"lower {setting} or min_replicas")


def tell(text: str) -> None:
    """What is being done, beside what the endpoint prints once it is there."""
    print(text, file=sys.stderr, flush=True)


def announce(settings: ServeSettings, identities: list[str], key: str, port: int) -> None:
    """What a user needs to begin."""
    address = f"http://{HOST}:{port}"
    none = "none yet, `magicid run` makes them; the base model alone is served"
    print(f"magicid serves {len(identities)} identities of {settings.adapters} at {address}")
    print(f"identities  {', '.join(identities) or none}")
    print(f"page        {address}/")
    print(f"key         {key}")
    print("Ctrl-C ends it; records and clips stay in " + settings.data, flush=True)


def serve_until_interrupted(values: dict[str, str], port: int, ready: Callable[[], None]) -> None:
    """Run the application on a Ray of its own, or on the one that RAY_ADDRESS names."""
    import ray
    from ray import serve

    from serve.app import app

    application = app(dict(values))
    for name in ("ray", "ray.serve"):
        logging.getLogger(name).setLevel(logging.ERROR)
    ray_start.start_ray()
    if not ray_start.cluster_address():  # other clusters may grow
        check_room(load(values))
    session = ray.get_runtime_context()
    tell(f"logs of all processes are in {session.get_temp_dir()}/{session.get_session_name()}/logs")
    tell("starting Ray Serve ...")
    variables = {
        proxy.VARIABLE: proxy.CALLBACK,  # for a cluster's nodes
        "RAY_SERVE_PROXY_READY_CHECK_TIMEOUT_S": "60",  # a busy machine takes longer than Ray's five seconds
    }
    serve.start(
        http_options={"host": HOST, "port": port},
        logging_config={"log_level": "WARNING"},
        controller_options={"runtime_env": {"env_vars": variables}},
    )
    tell("starting the API and loading the video model ...")
    try:
        try:
            serve.run(application, name="magicid", route_prefix="/")
        except RuntimeError as error:  # which names the deployment alone
            found = serve.status().applications["magicid"]
            why = why_not([found.message, *(each.message for each in found.deployments.values())])
            raise MagicIDError(
                f"the endpoint did not start: {why}", "the logs that are named above have more"
            ) from error
        ready()
        while True:
            time.sleep(3600)
    except KeyboardInterrupt:
        serve.shutdown()


def why_not(messages: Sequence[str]) -> str:
    """The error among Ray Serve's messages, which hold tracebacks; the first message where there is none."""
    errors = re.findall(r"^[\w.]+(?:Error|Exception): (.+)", "\n".join(messages), re.MULTILINE)
    return errors[-1] if errors else messages[0]


if __name__ == "__main__":
    main()
