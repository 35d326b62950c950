"""Compares the base model, SFT and HPO, and fast with standard mode, for the report's table and headline.

SFT is the fine-tuning on a person's photos, and HPO is the preference training that follows it. Fast mode samples in a
few steps with a distillation LoRA.

A difference is significant if its 95% confidence interval excludes 0. All methods use the same prompts and seeds, so
clips are compared in pairs, which cancels the effect of the prompt and the seed.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from magicid.clips.wanted import FAST_SUFFIX
from magicid.evaluation import results
from magicid.evaluation._row_selection import seeds_after_a_stop
from magicid.evaluation.cells import cell
from magicid.evaluation.intervals import Interval
from magicid.evaluation.names import MEASURES, MOTIONS
from magicid.evaluation.table import by_method
from magicid.schema import MetricRow

METHODS = ("base", "sft", "hpo")
REPORTED = (
    "face_sim",
    "face_sim_first_third",
    "face_sim_last_third",
    "traits",
    "face_detect_rate",
    "dynamic_magnitude",
    "head_motion",
    "temporal_flickering",
    "temporal_consistency",
    "clip_t",
    "clip_i",
    "siglip_t",
    "siglip_i",
    "action",
    "prompt_score",
)
EVERYBODY = "all together"  # Labels the pooled rows. The space keeps it distinct from every identity id.
JUDGED = ("face_sim", "dynamic_magnitude", "head_motion", "prompt_score")
JITTER = "warp_error"  # Not a training goal. It indicates whether added motion may be jitter.
FAST_METHODS = {method + FAST_SUFFIX: method for method in ("hpo", "sft")}  # The latest training stage comes first.
AGAINST = {"hpo": "sft", "sft": "base", **FAST_METHODS}  # Maps each method to its baseline.
BASELINE_NAMES = {"hpo": "SFT", "sft": "base", **dict.fromkeys(FAST_METHODS, "standard")}
_ALWAYS_IN_HEADLINE = ("face_sim", "dynamic_magnitude")  # Other metrics appear only if they changed significantly.
_METHOD_PHRASES = {"base": "the base model", "sft": "SFT", "hpo": "HPO"}
_MAX_NAMED_FALLS = 3  # The headline names this many identities whose prompt score fell, and counts the others.

Differences = dict[tuple[str, str, str], Interval]
"""Maps (identity, method, metric) to a paired difference: the method minus its baseline in `AGAINST`."""


@dataclass(frozen=True)
class Line:
    """One row of the report's results table: a method's mean metrics for one identity.

    `differences` holds the change in each metric from the method's baseline, such as HPO minus SFT.
    """

    identity_id: str
    method: str
    clips: int
    means: dict[str, Interval]
    differences: dict[str, Interval]


def differences(rows: Sequence[MetricRow]) -> Differences:
    """Return the paired difference between each method and its baseline, for each identity and metric.

    Additional entries, with `EVERYBODY` in place of an identity id, pool all identities that were evaluated with all
    three methods. Their confidence intervals are computed by resampling people.
    """
    by_key: Differences = {}
    groups = {(EVERYBODY,): fully_evaluated_rows(rows), **results.group_rows(rows, ["identity_id"])}
    for (name,), identity_rows in groups.items():
        by_key |= _differences_of(name, identity_rows)
    return by_key


def _differences_of(name: str, rows: Sequence[MetricRow]) -> Differences:
    by_key: Differences = {}
    for method, baseline in AGAINST.items():
        first, second = ([row for row in rows if row.method == selected] for selected in (method, baseline))
        for metric in (*REPORTED, JITTER):
            if interval := results.compare(first, second, metric):
                by_key[name, method, metric] = interval
    return by_key


def sign(interval: Interval | None) -> int:
    """Return 1 if the confidence interval is entirely above 0, and -1 if it is entirely below 0.

    The result is 0 if the interval contains 0 or is missing.
    """
    if interval is None or interval.low is None or interval.high is None:
        return 0
    return int(interval.low > 0) - int(interval.high < 0)


def lines(rows: Sequence[MetricRow], found: Differences) -> list[Line]:
    """Return the rows of the report's results table. Rows that pool all identities come first.

    `found` holds the paired differences between the methods, as returned by `differences(rows)`.
    """
    table = []
    for (name, method), method_rows in (by_method(pool_identities(rows)) | by_method(rows)).items():
        means = {metric: mean for metric in REPORTED if (mean := results.estimate(method_rows, metric))}
        changes = {metric: found[name, method, metric] for metric in means if (name, method, metric) in found}
        table.append(Line(name, method, len(method_rows), means, changes))
    return table


def shown(table: Sequence[Line]) -> list[str]:
    """Return the metrics that the results table shows: `face_sim`, and each other reported metric that has a value."""
    available = {metric for line in table for metric in line.means} | {"face_sim"}
    return [metric for metric in REPORTED if metric in available]


def column_groups(metrics: Sequence[str]) -> list[list[str]]:
    """Split metrics into the columns of several tables, each narrow enough for a phone. The main table comes first."""
    main = [metric for metric in metrics if metric in JUDGED]
    further = [metric for metric in metrics if metric not in JUDGED]
    return [main, *(further[start : start + len(JUDGED)] for start in range(0, len(further), len(JUDGED)))]


def fully_evaluated_rows(rows: Sequence[MetricRow]) -> list[MetricRow]:
    """Return the rows of the identities that were evaluated with all three methods: base model, SFT and HPO.

    If an early stop skipped a clip for one identity, that clip is omitted for all identities, so that their means stay
    comparable. The result is [] if fewer than two identities were fully evaluated.
    """
    methods: dict[str, set[str]] = {}
    for row in rows:
        methods.setdefault(row.identity_id, set()).add(row.method)
    people = {person for person, evaluated in methods.items() if evaluated >= set(METHODS)}
    own = [row for row in rows if row.identity_id in people] if len(people) > 1 else []
    skipped = seeds_after_a_stop(own)
    return [row for row in own if row.seed not in skipped]


def pool_identities(rows: Sequence[MetricRow]) -> list[MetricRow]:
    """Return the rows of all identities that have base model, SFT and HPO results, relabelled as one pooled identity.

    The pooled identity's id is `EVERYBODY`. The result is [] if fewer than two identities have all three results.
    """
    return [dataclasses.replace(row, identity_id=EVERYBODY) for row in fully_evaluated_rows(rows)]


def verdict(found: Differences, rows: Sequence[MetricRow] = ()) -> tuple[str, list[str]]:
    """Describe the change from SFT to HPO in plain words.

    Args:
        found: The paired differences between the methods, as returned by `differences(rows)`.
        rows: The metric rows. They supply the SFT means; without them, the headline gives only absolute differences.

    Returns:
        The headline, and one sentence per metric. Each sentence says for how many identities the metric rose or fell.
        The headline also mentions each clear fall in prompt score, from SFT or from the base model.
    """
    people = sorted({name for name, method, _ in found if method == "hpo" and name != EVERYBODY})
    if not people:
        return "HPO cannot be compared with SFT, because no identity has evaluation results for both.", []
    if any(key[:2] == (EVERYBODY, "hpo") for key in found):
        complete = fully_evaluated_rows(rows)
        headlines = {EVERYBODY: _headline(found, EVERYBODY, complete, pool=_pool_name(complete, rows))}
    else:
        headlines = {name: _headline(found, name, [row for row in rows if row.identity_id == name]) for name in people}
    reported = {name for name in headlines if sign(found.get((name, "hpo", "prompt_score"))) < 0}
    if EVERYBODY in reported:
        reported |= {row.identity_id for row in fully_evaluated_rows(rows)}
    falls = _prompt_score_falls([row for row in rows if row.identity_id not in reported])
    headline = " ".join([*headlines.values(), *falls])
    sentences = [
        _count_identities(
            metric, [found[name, "hpo", metric] for name in people], found.get((EVERYBODY, "hpo", metric))
        )
        for metric in JUDGED
        if all((name, "hpo", metric) in found for name in people)
    ]
    return headline, sentences


def fast_verdict(found: Differences, rows: Sequence[MetricRow]) -> list[str]:
    """Describe the change from standard to fast mode for the adapters of each identity's latest training stage.

    Returns:
        One sentence for all pooled identities together, and one for each identity that is not pooled. The list is empty
        if the run did not evaluate both modes.
    """
    # Fast mode needs no SFT rows, which a large run has only for some people.
    ids = {name for name, method, _ in found if method == "hpo" + FAST_SUFFIX} - {EVERYBODY}
    pooled_ids = ids if len(ids) > 1 else set()
    together = [row for row in rows if row.identity_id in pooled_ids]
    found = {key: change for key, change in found.items() if key[0] != EVERYBODY} | _differences_of(EVERYBODY, together)
    others = results.group_rows([row for row in rows if row.identity_id not in pooled_ids], ["identity_id"])
    sentences = []
    for (name,), own_rows in {(EVERYBODY,): together, **others}.items():
        if methods := [method for method in FAST_METHODS if any(key[:2] == (name, method) for key in found)]:
            sentences.append(_headline(found, name, own_rows, methods[0], _pool_name(together, rows)))
    return sentences


def _pool_name(pooled_rows: Sequence[MetricRow], rows: Sequence[MetricRow]) -> str:
    """Say whether the pooled rows cover all identities that have HPO results, or only some."""
    count, total = (len({row.identity_id for row in part if row.method == "hpo"}) for part in (pooled_rows, rows))
    return "all identities" if count == total else f"the {count} identities with results for both"


def _headline(found: Differences, name: str, rows: Sequence[MetricRow], method: str = "hpo", pool: str = "") -> str:
    """Return a sentence that says how the main metrics changed from SFT to HPO, or from standard to fast mode.

    `name` is an identity id, or `EVERYBODY` for those that `pool` describes. `rows` must hold only their rows.
    """
    changes = {metric: change for metric in JUDGED if (change := found.get((name, method, metric)))}
    clauses = [
        _describe_change(metric, change, _paired_baseline_mean(rows, method, metric, AGAINST[method]))
        for metric, change in changes.items()
        if metric in _ALWAYS_IN_HEADLINE or sign(change)
    ]
    subject = f"across {pool}" if name == EVERYBODY else f"for {name}"
    step = "standard to fast mode" if method in FAST_METHODS else "SFT to HPO"
    headline = f"From {step} {subject}, {'; '.join(clauses) or 'face similarity and motion were not measured'}."
    if sign(found.get((name, method, JITTER))) > 0 and any(sign(changes.get(metric)) > 0 for metric in MOTIONS):
        headline += " Warp error also rose, so part of the added motion may be jitter."
    return headline


def _prompt_score_falls(rows: Sequence[MetricRow]) -> list[str]:
    """Return sentences about the identities whose last training stage has a clearly lower prompt score than before.

    The pooled change from SFT to HPO hides a fall of a single identity, and a fall that began with SFT. The last stage
    is therefore compared with each earlier method, starting with the nearest. The largest falls come first.
    """
    falls = []
    for (name,), own_rows in results.group_rows(rows, ["identity_id"]).items():
        by_stage = results.group_rows(own_rows, ["method"])
        stages = [method for method in METHODS if (method,) in by_stage]
        for baseline in reversed(stages[:-1]):
            change = results.compare(by_stage[stages[-1],], by_stage[baseline,], "prompt_score")
            if change and sign(change) < 0:
                before = _paired_baseline_mean(own_rows, stages[-1], "prompt_score", baseline)
                clause = _describe_change("prompt_score", change, before)
                span = f"between {_METHOD_PHRASES[baseline]} and {_METHOD_PHRASES[stages[-1]]}"
                falls.append((change.mean, f"For {name}, {clause} {span}."))
                break
    sentences = [sentence for _, sentence in sorted(falls)[:_MAX_NAMED_FALLS]]
    if others := len(falls) - len(sentences):
        sentences.append(f"It also fell for {others} more {'identity' if others == 1 else 'identities'}.")
    return sentences


def _paired_baseline_mean(rows: Sequence[MetricRow], method: str, metric: str, baseline: str) -> float | None:
    """Return a metric's mean over the baseline's clips that have a matching clip of `method`, or None without any."""
    own, other = ([row for row in rows if row.method == name] for name in (method, baseline))
    estimate = results.compare(own, other, metric, lambda means: means[..., 1])
    return estimate.mean if estimate else None


def _describe_change(metric: str, change: Interval, before: float | None) -> str:
    """Return a clause such as "face similarity rose from 0.43 to 0.58" or "motion fell by 6%".

    `before` is the metric's mean before the change, if known. A change in motion is given in percent, because the unit
    of motion means little to a reader.
    """
    if before is None:
        size = f"by {abs(change.mean):.{MEASURES[metric].digits}f}"
        aside = f"{change.mean:+.{MEASURES[metric].digits}f}"
    elif metric in MOTIONS and before > 0:
        fraction = change.mean / before
        size = f"by {abs(fraction):.0%}" if abs(fraction) >= 0.01 else "by less than 1%"
        aside = f"{fraction:+z.0%}"
    else:
        digits = 2 if abs(change.mean) >= 0.01 or not sign(change) else 3
        aside = f"{before:z.{digits}f} to {before + change.mean:z.{digits}f}"
        size = f"from {aside}"
    outcome = {1: f"rose {size}", -1: f"fell {size}", 0: f"showed no clear change ({aside})"}
    return f"{MEASURES[metric].name} {outcome[sign(change)]}"


def _count_identities(metric: str, changes: Sequence[Interval], pooled_change: Interval | None) -> str:
    """Return a sentence that says for how many identities a metric rose, fell or showed no clear change."""
    signs = Counter(map(sign, changes))
    clauses = [
        f"{outcome} for {signs[direction]} {'identity' if signs[direction] == 1 else 'identities'}"
        for direction, outcome in ((1, "rose"), (-1, "fell"), (0, "showed no clear change"))
        if signs[direction]
    ]
    mean = f" The mean change is {difference(metric, pooled_change)}." if pooled_change else ""
    return f"{MEASURES[metric].name.capitalize()} {' and '.join(clauses)}.{mean}"


def difference(metric: str, interval: Interval) -> str:
    """Format a difference with its sign and confidence interval."""
    return cell(interval, MEASURES[metric].digits, sign="+")
