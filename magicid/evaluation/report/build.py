"""Reads a run, prepares each section of its report and renders the HTML template."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any

import jinja2

from magicid.evaluation import extra_rewards, retention
from magicid.evaluation.cells import number
from magicid.evaluation.names import MEASURES, method_name, order
from magicid.evaluation.report import comparison, curves, losses, pareto, plane
from magicid.evaluation.report._shots import Shot, make_shot
from magicid.evaluation.report.media import THUMBNAIL_SIDE, Media, Video
from magicid.evaluation.report.reading import STAGES, Contents, IdentityData, read
from magicid.evaluation.report.scale import Scale, ends
from magicid.evaluation.verdict import Verdict
from magicid.method.pair_kinds import count_pairs, describe_pairs
from magicid.method.ranking import REWARD_WARNING
from magicid.rewards.frames import evenly_spaced
from magicid.runs.directory import Run
from magicid.runs.stills import Still, StillSet
from magicid.schema import BASE_CLIP, STATIC_CLIP, STILL_CLIP, TRAINED_CLIP, MetricRow, Pair, Rejected

ROWS_SHOWN = 6  # The maximum number of held-out prompts, of pairs, and of a step's stills shown per identity.
ROWS_OF_ALL = 96  # The same limit, summed over all identities. Each identity gets at least one row.
PEOPLE_LISTED = 20  # The number of rows that the opening table shows at first.
PEOPLE_PICTURED = 1000  # Later rows have no photo and no clip, which bounds the page's size and its time to build.
REASONS_SHOWN = 14
CANDIDATES_SHOWN = 8  # The maximum number of validation clips shown per identity.
SIDES = {  # Maps a clip kind to its colour class in style.css.jinja and its display name.
    TRAINED_CLIP: ("sft", "SFT adapter"),
    BASE_CLIP: ("base", "base model"),
    STATIC_CLIP: ("still", "still photo"),
    STILL_CLIP: ("still", "still copy"),
}
TEMPLATES = jinja2.Environment(
    loader=jinja2.PackageLoader("magicid.evaluation.report", "."),
    autoescape=True,
    undefined=jinja2.StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
)
TEMPLATES.globals |= {
    "measures": MEASURES,
    "method_name": method_name,
    "number": number,
    "sign": comparison.sign,
    "difference": comparison.difference,
    "sides": SIDES,
    "baseline_names": comparison.BASELINE_NAMES,
    "describe_pairs": describe_pairs,
    "reward_changes": extra_rewards.describe_changes,
    "describe_losses": losses.describe,
    "people_listed": PEOPLE_LISTED,
}


@dataclass(frozen=True)
class Reason:
    """One reason why the run skipped items, such as photos or clips, and the number of items that it affected.

    `count` is 0 if the text of `problem` already states the number.
    """

    count: int
    kind: str
    problem: str
    action: str


@dataclass(frozen=True)
class Side:
    """The winning or losing clip of a preference pair, as the report shows it.

    A static clip is shown as `picture` instead of `video`. `rewards` holds the unscaled rewards, in the order of
    `pareto.labels`.
    """

    kind: str
    rewards: list[float | None]
    video: Video | str = ""
    picture: str | None = None


@dataclass(frozen=True)
class PersonView:
    """The data that the template needs for one identity's section."""

    person: IdentityData
    anchor: str
    photos: list[tuple[str, str | None]]
    methods: list[str]
    takes: list[tuple[str, int, list[Shot]]]  # Each entry has a prompt, a seed and one clip per method.
    prompts: int  # The total number of held-out prompts.
    validation: list[tuple[int, Video | str]]
    plot: pareto.Plot | None
    outcome: pareto.Outcome | None
    preferences: dict[str, tuple[Pair, Side, Side]]  # Pair id -> (pair, loser, winner), for the pairs shown.
    lessons: dict[str, int]  # Pair id -> the index of the reward in which its winner leads most, or that ranked it.
    no_pairs: list[str]  # The reasons why no pair was formed, if none was.
    charts: list[curves.Chart]
    speeds: dict[str, str]
    steps: dict[str, int]
    manifest: list[tuple[str, str, str]]
    reasons: list[Reason]
    reasons_hidden: int
    pair_counts: dict[str, int]
    stills: list[tuple[StillSet, list[tuple[Still, str | None]]]] = field(default_factory=list)  # With their images.
    reward_warnings: list[Rejected] = field(default_factory=list)


@dataclass(frozen=True)
class RowView:
    """One row of the opening table. `view` is None if the person is not shown in full."""

    verdict: Verdict
    has_photo: bool
    photo: str | None
    clip: Video | str
    view: PersonView | None


def build_report(run: Run, limit: int = 50, details: Collection[str] = ()) -> str:
    """Return the run's report as self-contained HTML that loads no external resources.

    Every person gets a row. The worst `limit` identities are also shown in full, and those in `details` with all their
    held-out clips. The run may be unfinished: the page states which parts are missing or unreadable.

    Raises:
        IdentityError: `details` has an unknown id.
        StorageError: The consent state cannot be read.
    """
    contents = read(run, limit, details)
    media = Media(run)
    rows_shown = max(1, min(ROWS_SHOWN, ROWS_OF_ALL // max(1, len(contents.people))))
    differences = comparison.differences(contents.evaluation)
    lines = comparison.lines(contents.evaluation, differences)
    metrics = comparison.shown(lines)
    axes = {name: ends(line.means[name] for line in lines if name in line.means) for name in metrics}
    chart_identity = lines[0].identity_id if lines else ""  # The pooled identities, if the table has them.
    people = []
    for index, person in enumerate(contents.people):
        media.share(len(contents.people) - index)
        is_requested = person.identity.identity_id in details
        people.append(_person_view(person, index, media, rows_shown, has_all_clips=is_requested))
    rows = _row_views(contents, people, media)
    states = Counter(row.outcome for row in contents.readiness)
    headline, sentences = comparison.verdict(differences, contents.evaluation)
    # The sections below the opening table leave out the problems that its rows state.
    stated = {(row.identity_id, problem.problem) for row in contents.readiness for problem in row.problems}
    reasons = _reasons([row for row in contents.rejected if (row.name, row.problem) not in stated])
    stated_texts = tuple(problem for _, problem in stated)
    return TEMPLATES.get_template("report.html.jinja").render(
        contents=contents,
        rows=rows,
        states=states,
        ready=sum(row.is_ready for row in contents.readiness),
        lines=lines,
        headline=headline,
        sentences=sentences,
        fast_sentences=comparison.fast_verdict(differences, contents.evaluation),
        planes=plane.planes([line for line in lines if line.identity_id == chart_identity]),
        planes_of=chart_identity,
        retention=retention,
        pareto=pareto,
        metrics={name: Scale.over(values or [0.0], 0, 120, margin=0.04) for name, values in axes.items()},
        column_groups=comparison.column_groups(metrics),
        stage_names={"sft": "SFT", "hpo": "HPO"},
        pairs=sum(len(person.pairs or []) for person in contents.people),
        adapters=sum(len(person.manifests) for person in contents.people),
        reasons=reasons,
        listed_by_name={reason.problem for reason in reasons if reason.count == 1},
        unreadable=[error for error in contents.unreadable if not error.startswith(stated_texts)],
        left_out=media.left_out,
        people_left_out=contents.left_out,
        clips_json=json.dumps(media.clips),
    )


def _row_views(contents: Contents, people: Sequence[PersonView], media: Media) -> list[RowView]:
    views = {view.person.identity.identity_id: view for view in people}
    shown = []
    for index, row in enumerate(contents.readiness):
        photo_uri = contents.first_photos.get(row.identity_id)
        is_pictured = index < PEOPLE_PICTURED
        photo = media.photo(photo_uri, THUMBNAIL_SIDE) if photo_uri and is_pictured else None
        clip = (media.thumbnail(row.clip_uri) if is_pictured else "not shown") if row.clip_uri else "no clip"
        shown.append(RowView(row, bool(photo_uri), photo, clip, views.get(row.identity_id)))
    return shown


def _person_view(
    person: IdentityData, index: int, media: Media, rows_shown: int, has_all_clips: bool = False
) -> PersonView:
    identity = person.identity
    methods = sorted({row.method for row in person.evaluation}, key=order)
    with media._outside_budget() if has_all_clips else nullcontext():
        takes = _comparison_rows(
            person.evaluation, methods, media, len(person.evaluation) if has_all_clips else rows_shown
        )
    pairs = person.pairs or []
    no_pairs = [row.problem for row in person.dropped if row.kind == "pair"] if not pairs else []
    reasons = _reasons([row for row in person.dropped if row.kind != REWARD_WARNING and row.problem not in no_pairs])
    validation = [person.validation[k] for k in evenly_spaced(len(person.validation), CANDIDATES_SHOWN)]
    return PersonView(
        person=person,
        anchor=f"person-{index}",
        photos=[(uri.rsplit("/", 1)[-1], media.photo(uri)) for uri in identity.photos if uri not in person.taken_down],
        methods=methods,
        takes=takes,
        prompts=len({(row.prompt, row.seed) for row in person.evaluation}),
        validation=[(step, media.video(uri)) for step, uri in validation],
        plot=pareto.plot(person.clips, pairs),
        outcome=pareto.outcome(person.evaluation),
        preferences={
            pair.pair_id: (
                pair,
                _side(pair.loser_latents_uri, pair.loser_kind, pair.loser_rewards, media, person),
                _side(pair.winner_latents_uri, pair.winner_kind, pair.winner_rewards, media, person),
            )
            for pair in pareto.choose_example_pairs(pairs, rows_shown)
        },
        lessons=pareto.lessons(person.clips, pairs),
        no_pairs=no_pairs,
        charts=curves.charts(person.logs) + curves.of_candidates(person.candidates),
        speeds={stage: curves.speed(rows) for stage, rows in person.logs.items()},
        steps={stage: int(person.logs[stage][-1]["step"]) for stage in STAGES if stage in person.logs},
        manifest=_manifest_rows(person.manifests[-1]) if person.manifests else [],
        reasons=reasons[:REASONS_SHOWN],
        reasons_hidden=sum(max(1, reason.count) for reason in reasons[REASONS_SHOWN:]),
        pair_counts=count_pairs(pairs),
        reward_warnings=[row for row in person.dropped if row.kind == REWARD_WARNING],
        stills=[
            (still_set, [(still, media.photo(still.uri)) for still in still_set.stills[:rows_shown]])
            for still_set in person.stills
        ],
    )


def _comparison_rows(
    rows: Sequence[MetricRow], methods: Sequence[str], media: Media, limit: int
) -> list[tuple[str, int, list[Shot]]]:
    """Return up to `limit` rows of the side-by-side comparison, each as (prompt, seed, one clip per method).

    The rows with the lowest seeds are chosen, so that no clip is cherry-picked.
    """
    by_key = {(row.seed, row.prompt, row.method): row for row in rows}
    takes = []
    for seed, prompt in sorted({(row.seed, row.prompt) for row in rows})[:limit]:
        shots = [make_shot(method, by_key.get((seed, prompt, method)), media) for method in methods]
        takes.append((prompt, seed, shots))
    return takes


def _side(latents_uri: str, kind: str, rewards: list[float | None], media: Media, person: IdentityData) -> Side:
    if kind == STATIC_CLIP and person.taken_down:  # A pair does not record which photo it shows.
        return Side(kind, rewards, "not shown, because a photo was taken down")
    # The clip `ID-still` repeats the first frame of the clip `ID`. Older runs store it as a separate file.
    uri = latents_uri.removesuffix(".safetensors").removesuffix("-still") + ".mp4"
    if kind not in (STATIC_CLIP, STILL_CLIP):
        return Side(kind, rewards, media.video(uri))
    return Side(kind, rewards, "the clip cannot be read", media.still(uri))


def _reasons(rows: Sequence[Rejected]) -> list[Reason]:
    """Group the skipped items by reason, with the most frequent reason first.

    If a reason applies to only one item, its label includes that item's name.
    """
    counts = Counter((row.kind, row.problem, row.action) for row in rows)
    names = {(row.kind, row.problem, row.action): row.name for row in rows}
    reasons = []
    for (kind, problem, action), count in counts.most_common():
        if kind == "pair":  # One such row covers many candidate pairs of an identity.
            reasons.append(Reason(0, "pairs", problem, action))
        else:
            label = f"{kind} {_abbreviate(names[kind, problem, action])}" if count == 1 else f"{kind}s"
            reasons.append(Reason(count, label, problem, action))
    return reasons


def _abbreviate(name: str) -> str:
    """Shorten a hexadecimal hash to its first 12 digits. Other text is returned unchanged."""
    return f"{name[:12]}…" if len(name) >= 32 and set(name) <= set("0123456789abcdef") else name


def _manifest_rows(manifest: dict[str, Any]) -> list[tuple[str, str, str]]:
    """Flatten an adapter manifest to (key, abbreviated value, full value) rows. Nested keys become `key.inner`."""
    flat: dict[str, Any] = {}
    for key, value in manifest.items():
        flat |= {f"{key}.{inner}": item for inner, item in value.items()} if isinstance(value, dict) else {key: value}
    return [(key, _abbreviate(_format_value(value)), _format_value(value)) for key, value in flat.items()]


def _format_value(value: Any) -> str:
    if value is None or value == "":
        return "none"
    if isinstance(value, float):
        return f"{value:.6g}"
    return value if isinstance(value, str) else json.dumps(value)
