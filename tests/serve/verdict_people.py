"""Stores one person for each state of the verdict."""

from __future__ import annotations

from magicid import adapters, recipe, storage
from magicid.adapters import revisions
from magicid.schema import MetricRow
from tests.serve.endpoint import BASE, publish
from tests.serve.enrolment_bench import Bench

STATES = {
    "ada": "ready", "bruno": "flagged", "chidi": "flagged", "dana": "unfinished", "eve": "failed",
    "imported": "not_measured",
}  # fmt: skip


def store_people(bench: Bench) -> None:
    """Give the run the people of `STATES`. Bruno's skin is too dark, and 8 of chidi's 12 clips are verified."""
    run = bench.run
    storage.write_bytes(run.path("recipe.toml"), recipe.load(BASE).to_toml().encode())
    publish(run.location, "imported", "team-a")
    for name in STATES.keys() - {"imported"}:
        adapter = publish(run.location, name, "team-b" if name == "bruno" else "team-a")
        columns = {
            "colours": {"skin": [45 if name == "bruno" else 70, 15, 20]},
            "photo_colours": {"skin": [[72, 15, 20]]},
        }
        likenesses = [0.9] * 8 + [0.1 if name == "chidi" else 0.9] * 4
        rows = [
            MetricRow(
                "c",
                name,
                "hpo",
                "p",
                seed,
                face,
                1,
                1,
                1,
                8,
                13,
                48,
                48,
                None,
                adapter_sha256=adapter.sha256,
                **columns,
            )
            for seed, face in enumerate(likenesses)
        ]
        run.append(f"evaluation/{name}", rows, MetricRow)
        state = {"dana": "running", "eve": "failed"}.get(name, "done")
        bench.record(name, state=state, adapter=adapter.version, problem=f"cannot read {run.location}")


def hold_version(bench, name):
    """Give a person a further training, whose version was held back as worse."""
    version = publish(bench.run.location, name, "team-a", 2, release=adapters.HELD).version
    revisions.write(bench.run, name, revisions.Revision(2, published=version, promoted=False))
    return version
