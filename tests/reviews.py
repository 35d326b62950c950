"""Builders for the tests of reviews: test clips, decisions and the requirement of approval."""

from __future__ import annotations

from collections.abc import Sequence

from magicid import adapters, storage
from magicid.adapters import AdapterRef, _decisions
from magicid.runs.directory import Run
from magicid.schema import MetricRow
from tests.serve.endpoint import FPS, FRAMES, SIDE, colour_clip

PHOTO_SKIN = [45.0, 15.0, 20.0]  # CIELAB


def store_test_clips(run: str, adapter: AdapterRef, changes: Sequence[dict] = ({}, {}, {}), videos=None) -> None:
    """Store a version's finished evaluation, with one verified clip for each entry of `changes` to its row."""
    rows = []
    for seed, change in enumerate(changes):
        clip_id = f"{adapter.version}{seed:04}"
        uri = f"personal/{adapter.identity_id}/{clip_id}.mp4"
        storage.write_bytes(Run(run).path(uri), videos[seed] if videos else colour_clip(seed % 6))
        values = {
            "clip_id": clip_id,
            "identity_id": adapter.identity_id,
            "method": "hpo",
            "prompt": f"a person <b>nods</b> {seed}",
            "seed": seed,
            "face_sim": 0.9,
            "face_detect_rate": 1.0,
            "dynamic_magnitude": 1.0,
            "prompt_score": 1.0,
            "fps": FPS,
            "frames": FRAMES,
            "height": SIDE,
            "width": SIDE,
            "video_uri": uri,
            "adapter_sha256": adapter.sha256,
            "colours": {"skin": PHOTO_SKIN},
            "photo_colours": {"skin": [PHOTO_SKIN]},
        }
        rows.append(MetricRow(**values | change))
    Run(run).append(f"evaluation/{adapter.identity_id}", rows, MetricRow)
    adapters.add_metrics(adapter, {"face_sim": 0.9})


def require_approval(run: str, *, owners_may_approve: bool = False) -> None:
    _decisions.write_policy(run, required=True, owners_may_approve=owners_may_approve)


def decide(run: str, adapter: AdapterRef, state: str) -> None:
    """Record an admin's decision."""
    _decisions.decide(run, adapter, state, "operator")


def state_of(run: str, adapter: AdapterRef) -> str:
    return _decisions.read(run, adapter.identity_id).state_of(adapter.version)
