"""Finds differences between two sets of clips that need a note, or that rule out comparing a metric.

Each set is a `Side`, such as one run's evaluation clips, with one row of metrics per clip. Every side is compared with
the first, the baseline.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

import numpy as np

from magicid.evaluation import results
from magicid.evaluation._comparison.measures import COLOUR_ERROR, value_of
from magicid.evaluation._comparison.sides import Side
from magicid.evaluation._comparison.statistics import ENOUGH_PEOPLE
from magicid.recipe import FAST, STANDARD
from magicid.schema import MetricRow, face_definition

_NAMED = 10  # A note names at most this many people. The JSON output has everyone.
_SAME_COLOUR = 0.5  # In CIELAB units. Two devices round the same photo differently.
_NETWORK_KEYS = {
    "face_sim": "identity",
    "dynamic_magnitude": "motion",
    "warp_error": "motion",
    "prompt_score": "classifier",
    "clip_t": "clip",
    "siglip_t": "clip",
}


def obstacle(baseline: Side, side: Side, metric: str) -> str | None:
    """Return why a metric cannot be compared between the sides, or None if it can."""
    if metric == COLOUR_ERROR:
        differs = any(_photo_colours_differ(*pair) for pair in pairs(baseline, side))
        return "the sides have different measurements of the photos' colours" if differs else None
    key = _NETWORK_KEYS[metric]
    if baseline.setup and side.setup and side.setup.networks[key] != baseline.setup.networks[key]:
        return f"evaluation.{key} is {side.setup.networks[key]!r} instead of {baseline.setup.networks[key]!r}"
    with_faces = (pair for pair in pairs(baseline, side) if all(row.face_sim is not None for row in pair))
    if metric == "face_sim" and any(len({face_definition(row.definition) for row in pair}) > 1 for pair in with_faces):
        return "the faces were measured with another rewards.definition"
    if metric == "warp_error" and _differ(baseline, side, "width", "height", "fps"):
        return "it depends on the clips' resolution and frame rate"
    return None


def pairs(baseline: Side, side: Side) -> list[list[MetricRow]]:
    """Return [the baseline's row, the side's row] for each person, prompt and seed that both have."""
    groups = results.group_rows([*baseline.rows, *side.rows], ["identity_id", "prompt", "seed"])
    return [pair for pair in groups.values() if len(pair) == 2]


def failed_people(baseline: Side, side: Side) -> set[str]:
    """Return the people whose likeness the baseline measured, and whose training or clips all failed on the side."""
    before, after = (
        {row.identity_id for row in each.rows if value_of(row, "face_sim") is not None} for each in (baseline, side)
    )
    troubled = {*side.missing, *(row.identity_id for row in side.rows if row.error)}
    return (before & side.tried & troubled) - after


def notes_on(side: Side) -> Iterator[str]:
    """Yield the notes that concern one side alone."""
    yield from side.notes
    if side.base_motion and side.base_motion.is_clear_loss:
        yield side.base_motion.describe()
    if side.missing:
        yield f"no result for {_listed(side.missing, side.missing)}"
    if failed := [row.identity_id for row in side.rows if row.error and row.face_detect_rate is None]:
        yield f"{len(failed)} of the clips of {_listed(failed)} could not be measured in full"
    if faceless := [row.identity_id for row in side.rows if row.face_detect_rate == 0]:
        yield f"no face was found in {len(faceless)} of the clips of {_listed(faceless)}, which counts as likeness 0"
    if side.setup is None:
        yield "the networks and photos behind its metrics are unknown, so check that they match the other sides'"


def notes_between(baseline: Side, side: Side) -> Iterator[str]:
    """Yield the notes on how a side differs from the baseline."""
    paired = pairs(baseline, side)
    no_longer_ready = (side.problems.keys() - side.missing.keys()) & (baseline.ready or set())
    if no_longer_ready:
        reasons = _listed(no_longer_ready, side.problems)
        yield f"these people are not ready, although they are with {baseline.name}: {reasons}"
    if one_sided := baseline.people ^ side.people:
        yield f"these people are left out, because only one side has them: {_listed(one_sided)}"
    shared = {row.identity_id for row in baseline.rows} & {row.identity_id for row in side.rows}
    if unpaired := sum(row.identity_id in shared for row in (*baseline.rows, *side.rows)) - 2 * len(paired):
        yield f"clips left out, because only one side has their prompt and seed: {unpaired}"
    if 0 < len({row.identity_id for row, _ in paired}) < ENOUGH_PEOPLE:
        yield f"with fewer than {ENOUGH_PEOPLE} people, even a large difference may go undetected"
    if same := [name for name, version in side.versions.items() if baseline.versions.get(name) == version]:
        yield f"both sides have the same version of {_listed(same)}"
    if side.run is not baseline.run and {side.quality, baseline.quality} == {STANDARD, FAST}:
        yield f"its clips were generated in {side.quality} mode, and the baseline's in {baseline.quality} mode"
    if _differ(baseline, side, "base_sha256"):
        yield "it has another base model"
    if _differ(baseline, side, "width", "height", "fps", "frames"):
        yield f"its clips have {_sizes(side)} instead of {_sizes(baseline)}"
    if baseline.setup and side.setup and baseline.setup.manifest != side.setup.manifest:
        own, other = (setup.manifest or "the run's training" for setup in (side.setup, baseline.setup))
        yield (
            f"its likeness was scored against the photos of {own}, and the baseline's against those of {other}; "
            "a side that has seen its scoring photos has an advantage"
        )
    elif changed := {pair[0].identity_id for pair in paired if _has_other_photos(baseline, side, *pair)}:
        yield f"{_listed(changed)} may have been scored against other photos"


def _has_other_photos(baseline: Side, side: Side, first: MetricRow, second: MetricRow) -> bool:
    """Compare the photos behind two rows by their hashes or, if those are unknown, by their colours."""
    before, after = (each.photos.get(first.identity_id) for each in (baseline, side))
    if before and after:
        return before != after
    # The release that added `photo_light` also changed how colours are measured.
    is_measured_alike = (first.photo_light is None) == (second.photo_light is None)
    return is_measured_alike and _photo_colours_differ(first, second)


def _photo_colours_differ(first: MetricRow, second: MetricRow) -> bool:
    if first.photo_colours == second.photo_colours:
        return False
    for part in first.photo_colours.keys() & second.photo_colours.keys():
        before, after = (np.sort(row.photo_colours[part], axis=0) for row in (first, second))
        if before.shape != after.shape or not np.allclose(before, after, atol=_SAME_COLOUR):
            return True
    return False


def _differ(baseline: Side, side: Side, *columns: str) -> set[str]:
    """Return the people whose paired rows differ in one of the columns. An empty value is unknown and is ignored."""
    return {
        first.identity_id
        for first, second in pairs(baseline, side)
        for column in columns
        if all(values := (getattr(first, column), getattr(second, column))) and values[0] != values[1]
    }


def _sizes(side: Side) -> str:
    return _listed(f"{row.frames} frames of {row.width}x{row.height} at {row.fps} fps" for row in side.rows if row.fps)


def _listed(names: Iterable[str], reasons: Mapping[str, str] | None = None) -> str:
    distinct = sorted(set(names))
    text = ", ".join(f"{name} ({reasons[name]})" if reasons else name for name in distinct[:_NAMED])
    return f"{text} and {len(distinct) - _NAMED} more" if len(distinct) > _NAMED else text
