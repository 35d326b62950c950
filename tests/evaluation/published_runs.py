"""Builds runs with published adapters and their held-out measurements."""

from __future__ import annotations

from magicid import adapters, recipe, storage
from magicid.runs import ledger
from magicid.runs.directory import Run, identity_uri
from magicid.schema import Identity, MetricRow


def new_run(folder, **overrides):
    run = Run(str(folder))
    run.open(recipe.load("face-world", overrides), "b" * 64)
    return run


def clips_of(person, method, step, likeness, sha256="", clips=6):
    return [
        MetricRow(
            storage.sha256_json([person, method, step, likeness, seed])[:32],
            person,
            method,
            f"prompt {seed}",
            seed,
            likeness + 0.01 * (seed - 2.5),
            1.0,
            8.0 + seed,
            0.9,
            8,
            13,
            48,
            48,
            f"personal/{person}/clip.mp4",
            step=step,
            adapter_sha256=sha256,
            warp_error=3.0,
        )
        for seed in range(clips)
    ]


def publish(run, person, likeness, step=200, method="hpo", clips=6, release=adapters.FINAL):
    """Store a version with its held-out rows as a job does, and return its name."""
    manifest = adapters.AdapterManifest("b" * 64, "r" * 64, 1, 1.0, metrics={"face_sim": likeness}, release=release)
    adapter = adapters.publish(run.location, person, f"{person} {likeness}".encode(), manifest)
    rows = clips_of(person, "base", 0, 0.05, clips=clips) + clips_of(
        person, method, step, likeness, adapter.sha256, clips
    )
    rows += clips_of(person, "sft", 50, 0.35, "5" * 64, clips) if method == "hpo" else []
    run.append(f"evaluation/{person}", rows, MetricRow)
    run.write(identity_uri(person), [Identity(person, "team", [f"identities/{person}/photo-1.png"])], Identity)
    return adapter.version


def record(run, person, **fields):
    book = ledger.Ledger(run, len(ledger.read(run)) + 1, every_s=0)
    book.update(person, owner="team", **fields)
    book.close()
