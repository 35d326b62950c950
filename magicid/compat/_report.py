"""Keeps the HTML report's functions and constructors of versions 0.1.0 to 0.4.0 working.

The import hook in `magicid.moved` calls an `init_*` function if a class is constructed with its old arguments.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from itertools import compress
from typing import Any

import numpy as np

from magicid.compat._estimates import PersonEstimate, measured
from magicid.compat.readiness import Readiness
from magicid.evaluation.report import curves, pareto
from magicid.evaluation.report.build import PersonView, Reason, RowView, Shot, Side
from magicid.evaluation.report.comparison import REPORTED
from magicid.evaluation.report.media import Video
from magicid.evaluation.report.reading import Contents, IdentityData
from magicid.evaluation.verdict import Verdict
from magicid.method.fronts import lower_front, upper_front
from magicid.runs.directory import Run
from magicid.schema import BASE_CLIP, TRAINED_CLIP, MetricRow, Pair, Rejected, ScoredClip


def shown(estimates: Sequence[PersonEstimate]) -> list[str]:
    """Return the measured metrics that the report's tables show."""
    return [metric for metric in measured(estimates) if metric in REPORTED]


def fronts(clips: Sequence[ScoredClip]) -> tuple[set[str], set[str]]:
    """Return the ids of the generated clips on the upper and on the lower Pareto front."""
    generated = [clip for clip in clips if clip.kind in (BASE_CLIP, TRAINED_CLIP)]
    values = [[clip.identity_reward, clip.motion_reward, clip.semantics_reward] for clip in generated]
    rewards = np.array(values, dtype=np.float64).reshape(-1, 3)
    rewards[~np.isfinite(rewards)] = np.nan
    ids = [clip.clip_id for clip in generated]
    return set(compress(ids, upper_front(rewards))), set(compress(ids, lower_front(rewards)))


def init_contents(
    self: Contents,
    run: Run,
    recipe_name: str,
    recipe_toml: str,
    version: str,
    begun: datetime | None,
    ended: datetime | None,
    people: list[IdentityData],
    evaluation: list[MetricRow],
    clips: int,
    rejected: list[Rejected],
    unreadable: Sequence[str] = (),
    left_out: int = 0,
) -> None:
    """Initialise `Contents` for a run whose Pareto fronts span all prompts."""
    by_prompt = False
    Contents.__init__(
        self,
        run,
        recipe_name,
        recipe_toml,
        by_prompt,
        version,
        begun,
        ended,
        people,
        evaluation,
        clips,
        rejected,
        list(unreadable),
        left_out,
    )


def init_row_view(
    self: RowView, readiness: Readiness, photo: str | None, clip: Video | str, view: PersonView | None
) -> None:
    """Initialise a `RowView` from a `Readiness`, which also stays available as an attribute."""
    problems: list[Any] = readiness.problems  # They have a state, a problem and an action, but no code.
    verdict = Verdict(
        readiness.identity_id,
        problems,
        readiness.version,
        readiness.verified,
        motion=readiness.motion.held_out,
        prompt=readiness.prompt.held_out,
        clip_uri=readiness.clip_uri,
    )
    RowView.__init__(self, verdict, bool(readiness.photo_uri), photo, clip, view)
    vars(self).update(readiness=readiness)


def init_person_view(
    self: PersonView,
    person: IdentityData,
    anchor: str,
    photos: list[tuple[str, str | None]],
    troubles: list[Rejected],
    methods: list[str],
    takes: list[tuple[str, int, list[Shot]]],
    prompts: int,
    hero: Video | None,
    validation: list[tuple[int, Video | str]],
    plot: pareto.Plot | None,
    outcome: pareto.Outcome | None,
    preferences: dict[str, tuple[Pair, Side, Side]],
    lessons: dict[str, int],
    no_pairs: list[str],
    charts: list[curves.Chart],
    speeds: dict[str, str],
    steps: dict[str, int],
    manifest: list[tuple[str, str, str]],
    reasons: list[Reason],
    reasons_hidden: int,
    pair_counts: dict[str, int],
    stills: Sequence[Any] = (),
) -> None:
    """Initialise a `PersonView`. `troubles` and `hero` stay available as attributes, but no template shows them."""
    PersonView.__init__(
        self,
        person,
        anchor,
        photos,
        methods,
        takes,
        prompts,
        validation,
        plot,
        outcome,
        preferences,
        lessons,
        no_pairs,
        charts,
        speeds,
        steps,
        manifest,
        reasons,
        reasons_hidden,
        pair_counts,
        list(stills),
    )
    vars(self).update(troubles=troubles, hero=hero)
