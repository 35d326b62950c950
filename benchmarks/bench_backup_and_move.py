"""Measures backups, a restore and a move of a run whose files have the sizes of `wan-480p`.

    python -m benchmarks.bench_backup_and_move [--against FOLDER] [--people 8] [--commands backup move]

Each person has one adapter of 307 MB. For the move, the first person also has a checkpoint of 920 MB. Both commands
copy eight files at once, so eight people show the peak of their memory. The run and its copies are on one storage.
Version 0.9.0 needs over 1 GB of memory per person on MinIO.
"""

from __future__ import annotations

import inspect
import itertools
import tempfile
import zlib
from contextlib import closing

from typer.testing import CliRunner

from benchmarks.host_work import Cost, argument_parser, compare, measuring, random_lora
from magicid import adapters, recipe, storage
from magicid.cli import app
from magicid.runs.directory import Run
from serve.backup import create
from serve.database import Database
from serve.settings import load

COMMANDS = ("backup", "move")


def write_run(location: str, people: int, has_checkpoint: bool) -> None:
    """Write a run with one random adapter per person."""
    wan = recipe.load("wan-480p")
    run = Run(location)
    run.open(wan, "base")
    weights = adapters.to_bytes(random_lora(wan), wan.lora.rank, wan.lora.alpha)
    manifest = adapters.AdapterManifest("base", "recipe", wan.lora.rank, wan.lora.alpha)
    # A move copies only the people of one of its 64 shards at once, so these names are its worst case.
    candidates = (f"person-{number}" for number in itertools.count())
    names = list(itertools.islice((name for name in candidates if _shard(name) == 0), people))
    for number, name in enumerate(names):
        adapters.publish(location, name, weights[:-4] + number.to_bytes(4, "little"), manifest)
    if has_checkpoint:  # It holds the adapter and AdamW's two moments.
        storage.write_bytes(run.path(f"training/{names[0]}/sft/checkpoints/step-00000100.safetensors"), 3 * weights)


def _shard(name: str) -> int:
    return zlib.crc32(f"adapters/{name}".encode()) % 64


def run_command(*arguments: str) -> Cost:
    """Return the cost of one of magicid's commands, without the start of its process."""
    with measuring() as cost:
        result = CliRunner().invoke(app, arguments, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return cost


def measure_backups(root: str, settings: list[str]) -> dict[str, Cost]:
    """Return the costs of two backups and of a restore to a lost run, on a bucket also with shared weights."""
    costs = {}
    can_share = "://" in root and "share_weights" in inspect.signature(create.back_up).parameters
    for options in ([], ["--share-weights"]) if can_share else ([],):
        for name in ("first backup", "unchanged backup"):
            costs[" ".join([name, *options])] = run_command("backup", f"{root}/backup", *settings, *options)
        storage.remove(f"{root}/run")
        costs[" ".join(["restore", *options])] = run_command("restore", f"{root}/backup", *settings, "--yes")
        storage.remove(f"{root}/backup")
    return costs


def measure(root: str, people: int, commands: list[str]) -> dict[str, Cost]:
    """Return the cost of each operation."""
    costs = {}
    write_run(f"{root}/run", people, has_checkpoint="move" in commands)
    with tempfile.TemporaryDirectory() as data:
        with closing(Database(load({"data": data}).database_url)) as database:
            database.migrate()
        if "move" in commands:
            for name in ("move", "repeated move"):
                costs[name] = run_command("migrate", f"{root}/run", f"{root}/moved", f"data={data}")
            storage.remove(f"{root}/moved")
            run_command("migrate", f"{root}/moved", f"{root}/run", f"data={data}", "--confirm-gone")
        if "backup" in commands:
            costs |= measure_backups(root, [f"adapters={root}/run", f"data={data}"])
    return costs


def main() -> None:
    """Print the costs for each storage and checkout."""
    parser = argument_parser(__doc__)
    parser.add_argument("--people", type=int, default=8)
    parser.add_argument("--commands", nargs="+", choices=COMMANDS, default=COMMANDS)
    options = parser.parse_args()
    compare(measure, options, people=options.people, commands=options.commands)


if __name__ == "__main__":
    main()
