"""Decides which HPO (preference training) checkpoint to publish, and whether a person needs another HPO round.

`magicid.method.rounds` applies these rules to a round. The best checkpoint of a round is not always the last. Each
saved checkpoint generates a few validation clips with the same prompts and seeds as the clips of the adapter from which
the round started, so that adapters are compared on matched clips. All rounds use the same prompts and seeds, so the
estimates of different rounds are comparable too.

Matching needs far fewer clips than independent prompts and seeds would, because a clip's face similarity has a
standard deviation of 0.03 between two adapters but 0.16 between prompts. These figures were measured on eight people of
the face world (the cartoon test setup), with the face recogniser used for the published results
(docs/results/test-captions.parquet, steps 145 and 170).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

import numpy as np

from magicid.errors import MagicIDError
from magicid.schema import ACTING_DEFINITION, Candidate, ScoredClip

# Between consecutive checkpoints in the face world, a clip's identity reward varies by 0.03 and its motion
# reward by 12% (standard deviations). Differences within the margins below are treated as noise.
LIKENESS_NOISE = 0.05  # in units of the identity reward (cosine similarity)
MOTION_NOISE = 0.12  # Two standard errors of the kept fraction of the motion reward, on four clips.
MOTION_KEPT = 0.8  # The fraction of an earlier adapter's motion reward that a checkpoint must keep.
SEMANTICS_KEPT = 0.9  # The fraction of an earlier adapter's prompt reward that a checkpoint must keep, before noise.
# A clip's prompt reward mostly stays the same over a round, but sometimes changes by half of its scale. Its margin for
# noise therefore depends on the number of clips. This is the standard deviation of that change in the face world.
SEMANTICS_DEVIATION = 2.0
SHARE_NOISE = 0.15  # About two standard errors of the prompt reward's share on six clips, and three of the motion's.
FALLBACK_CLIPS = 4  # The fewest validation clips whose evidence may discard HPO in favour of the SFT adapter.
_LEAST_MOTION = 1e-9  # With it, two adapters whose shared clips all stand still count as moving alike.
_MAX_MOTION_RATIO = 1.25  # Caps a clip's motion relative to its earlier motion, so it cannot offset a frozen clip.
_STILL_FRACTION = 0.02  # Motion below this fraction of the median clip's is noise, and its changes do not count.


def judge(
    trained: Sequence[ScoredClip],
    kept: Mapping[int, Sequence[ScoredClip]],
    *,
    clip_by_clip: bool = True,
    tolerances: Mapping[str, float] | None = None,
) -> list[Candidate]:
    """Estimate the rewards of the adapter from which a round started, and of each checkpoint of that round.

    The starting adapter's estimates are its mean rewards over all of its clips. A checkpoint has only a few clips, so
    it is compared with the starting adapter on the seeds that all adapters share. If those are fewer than
    `FALLBACK_CLIPS`, a checkpoint that shares that many with the starting adapter uses these instead:

        likeness = mean(start, all seeds) + mean(checkpoint, shared seeds) - mean(start, shared seeds)
        motion   = mean(start, all seeds) * mean(checkpoint / start, shared seeds)

    The first line averages the identity reward, and the second averages the motion reward. The prompt reward
    (`Candidate.semantics`) is estimated like the likeness and limited to its scale of 1 to 10. It is None if no shared
    clip has one.

    The motion of real clips differs a hundredfold, so each clip is compared with its own earlier motion. Its ratio
    counts as at most 1.25, or as the lowest ratio if that is higher, so that lively clips hide no frozen ones.

    A checkpoint's clip that has lost the face of the starting adapter's clip counts with an identity reward of 0. A
    clip that could not be generated or scored is left out. A clip with a cut says nothing about motion, so it counts as
    unchanged, unless most of the checkpoint's clips have gained a cut. Those clips then count as motionless.

    Args:
        trained: The starting adapter's scored clips of the person. In the first round, this is the SFT adapter.
        kept: The scored clips of each checkpoint, by HPO step.
        clip_by_clip: If false, the motion uses the ratio of the two means, which the liveliest clip dominates.
        tolerances: The `Reward.tolerance` of each extra reward, by name. These are estimated like the likeness.

    Returns:
        The candidates in order of step, with the starting adapter at step 0. A checkpoint without a clip that counts
        is omitted. The list is empty if no checkpoint remains, or if the starting adapter's clips show no face.
    """
    start = _scored_by_seed(trained)
    checkpoints = {step: _comparable_by_seed(clips, start) for step, clips in sorted(kept.items())}
    if not (start and any(checkpoints.values())):
        return []
    complete = {0: start} | {step: clips for step, clips in checkpoints.items() if clips}
    common = set.intersection(*map(set, complete.values()))
    likeness, motion = _mean_rewards(start, start)
    candidates = []
    for step, clips in complete.items():
        # If too few seeds are common to all adapters, compare each with the starting adapter on those that both have.
        shared = clips.keys() & start.keys()
        too_few = not common or (step > 0 and len(common) < FALLBACK_CLIPS <= len(shared))
        seeds = sorted(shared if too_few else common)
        means, baseline = (
            (_mean_rewards(clips, seeds), _mean_rewards(start, seeds))
            if seeds
            else (_mean_rewards(clips, clips), (likeness, motion))
        )
        kept_motion = (means[1] + _LEAST_MOTION) / (baseline[1] + _LEAST_MOTION)
        if clip_by_clip and seeds:
            kept_motion = _kept_motion(start, clips, seeds)
        semantics, compared = _estimate("semantics", start, clips, seeds)
        extra = {name: _estimate_extra(name, start, clips, seeds) for name in tolerances or {}}
        candidates.append(
            Candidate(
                step=step,
                likeness=likeness + means[0] - baseline[0],
                motion=motion * kept_motion,
                video_uri=clips[min(seeds or clips)].video_uri,
                semantics=None if semantics is None else float(np.clip(semantics, 1, 10)),
                clips=compared,
                extra={name: value for name, value in extra.items() if value is not None},
                tolerances=dict(tolerances or {}),
            )
        )
    return candidates


def judge_round(
    trained: Sequence[ScoredClip],
    kept: Mapping[int, Sequence[ScoredClip]],
    tolerances: Mapping[str, float] | None = None,
) -> list[Candidate]:
    """Return the result of `judge` for the checkpoints that have enough clips.

    If none has enough but the starting adapter has scored clips, the result holds only the starting adapter. Motion is
    compared clip by clip only under the definition "acting", so that a started run keeps its rule.
    """
    start = _scored_by_seed(trained)
    usable = {step: clips for step, clips in kept.items() if _has_enough_clips(clips)}
    if start and not usable:
        return [Candidate(0, *_mean_rewards(start, start), video_uri=start[min(start)].video_uri)]
    clip_by_clip = any(clip.definition == ACTING_DEFINITION for clip in trained)
    return judge(trained, usable, clip_by_clip=clip_by_clip, tolerances=tolerances)


def best(sft: Candidate, kept: Sequence[Candidate], current: Candidate | None = None) -> Candidate:
    """Return the checkpoint with the best likeness among those that keep their motion and their prompt reward.

    `is_worse` defines how much of both rewards a checkpoint must keep. If no checkpoint keeps its motion, return the
    checkpoint with the most motion. If all that keep their motion lose prompt reward, return the one of them that loses
    least. Ties, including differences in likeness within `LIKENESS_NOISE`, go to the latest checkpoint, because it has
    trained longest on the preference pairs.

    Args:
        sft: The person's SFT adapter, which is step 0 of the first round.
        kept: At least one checkpoint of the round, in order of step. It does not include step 0.
        current: The adapter from which the round started (its step 0). None stands for the SFT adapter.
    """
    current = current or sft
    moving = [candidate for candidate in kept if _keeps_motion(candidate, current, sft)]
    if not moving:
        return max(kept, key=lambda candidate: (candidate.motion, candidate.step))
    qualified = [candidate for candidate in moving if _keeps_semantics(candidate, current, sft)]
    if not qualified:
        return max(moving, key=lambda candidate: (candidate.semantics, candidate.step))
    highest = max(candidate.likeness for candidate in qualified)
    return [candidate for candidate in qualified if candidate.likeness >= highest - LIKENESS_NOISE][-1]


def closest_to_base(checkpoints: Sequence[Candidate]) -> list[Candidate]:
    """Leave out the checkpoints that keep clearly less of the base model's motion, or then of its prompt reward.

    A checkpoint stays if it keeps `MOTION_KEPT` and `SEMANTICS_KEPT` of those rewards, so exceeding the base model
    earns nothing. Below such a limit, it stays if it is within `SHARE_NOISE` of the best checkpoint.
    """
    for name, enough in (("motion_kept", MOTION_KEPT), ("prompt_kept", SEMANTICS_KEPT)):
        shares = [getattr(checkpoint, name) for checkpoint in checkpoints]
        if shares and None not in shares:
            least = min(enough, max(shares) - SHARE_NOISE)
            checkpoints = [checkpoint for checkpoint, share in zip(checkpoints, shares) if share >= least]
    return list(checkpoints)


def is_worse(new: Candidate, current: Candidate, sft: Candidate | None = None) -> bool:
    """Return whether the adapter `new` validates worse than `current`, and therefore must not replace it.

    It is worse if its likeness is lower by more than `LIKENESS_NOISE`, or if it keeps less than `MOTION_KEPT` of the
    motion reward or less than `SEMANTICS_KEPT` of the prompt reward. The limit for the prompt reward is lowered by two
    standard errors, `2 * SEMANTICS_DEVIATION / sqrt(new.clips)`. A prompt reward of None is not compared. `new` is also
    worse if an extra reward is lower by more than its tolerance, or has a tolerance and fails on most of its clips.

    Args:
        new, current: Two candidates from the same call of `judge`.
        sft: The SFT adapter from which both descend. If it is given, `new` must also keep those fractions of the SFT
            adapter's rewards, so that small losses cannot add up over several rounds. If `current` is already below
            such a limit, `new` must not fall further.
    """
    sft = sft or current
    return not (
        _keeps_likeness(new, current)
        and _keeps_motion(new, current, sft)
        and _keeps_semantics(new, current, sft)
        and all(_keeps_extra(name, new, current, sft) for name in new.tolerances)
    )


def loses_to_sft(checkpoint: Candidate, sft: Candidate) -> bool:
    """Return whether the SFT adapter should be published rather than this checkpoint of the first round.

    The rule is that of `is_worse`, with one exception. Falling back gives up all of HPO's likeness, so a checkpoint
    that gains more than `LIKENESS_NOISE` must miss `MOTION_KEPT` by more than `MOTION_NOISE`.
    """
    if checkpoint.likeness > sft.likeness + LIKENESS_NOISE:
        checkpoint = replace(checkpoint, motion=checkpoint.motion + MOTION_NOISE * sft.motion)
    return is_worse(checkpoint, sft)


def describe_loss(new: Candidate, current: Candidate) -> str:
    """Format the rewards by which `is_worse` finds `new` worse, as in "face similarity fell from 0.60 to 0.35"."""
    rewards = (
        ("face similarity", current.likeness, new.likeness, _keeps_likeness(new, current)),
        ("motion", current.motion, new.motion, _keeps_motion(new, current, current)),
        ("prompt reward", current.semantics, new.semantics, _keeps_semantics(new, current, current)),
        *(
            (name, current.extra.get(name), new.extra.get(name), _keeps_extra(name, new, current, current))
            for name in new.tolerances
        ),
    )
    return ", ".join(
        f"{name} failed on most clips" if now is None else f"{name} fell from {old:.2f} to {now:.2f}"
        for name, old, now, is_kept in rewards
        if not is_kept
    )


def needs_another_round(chosen: Candidate | None, rounds_done: int, rounds: int, target_likeness: float) -> bool:
    """Return whether a person gets a further HPO round.

    Args:
        chosen: The checkpoint that the last round chose, or None if it could not be validated.
        rounds_done: The number of rounds that the person has had.
        rounds, target_likeness: The recipe's `hpo.rounds` and `hpo.target_likeness`.
    """
    return chosen is not None and rounds_done < rounds and chosen.likeness < target_likeness


def not_learnt(chosen: Candidate | None, least: float) -> MagicIDError | None:
    """Return a warning if the published adapter's clips do not measurably resemble the person, and None otherwise.

    Args:
        chosen: The published candidate, or None if its validation clips failed or show no face.
        least: The lowest face similarity that counts as the same person (`identities.outlier_similarity`).
    """
    if chosen is None:  # With so few clips, the prompts alone can be the cause.
        return MagicIDError(
            "published, but the likeness could not be measured: its validation clips failed or show no face",
            "look at its clips in report.html",
        )
    if chosen.likeness >= least:
        return None
    return MagicIDError(
        "published, but the adapter does not resemble the person: its clips match the photos by "
        f"{chosen.likeness:.2f}; two photos of one person score {least:g} or more",
        "look at its clips in report.html; add sharper, more varied, captioned photos, and run `magicid retrain`",
    )


def _has_enough_clips(clips: Sequence[ScoredClip]) -> bool:
    """Return whether at least two thirds of a checkpoint's clips were generated and scored, with or without a face.

    For a recipe with fewer than `FALLBACK_CLIPS` validation clips, one clip is enough.
    """
    count = len(_scored_by_seed(clips).keys() | {clip.seed for clip in clips if clip.shows_no_face})
    return 3 * count >= 2 * len(clips) if len(clips) >= FALLBACK_CLIPS else count > 0


def _scored_by_seed(clips: Sequence[ScoredClip]) -> dict[int, ScoredClip]:
    """Return the clips that have both an identity and a motion reward, by seed."""
    return {clip.seed: clip for clip in clips if None not in (clip.identity_reward, clip.motion_reward)}


def _comparable_by_seed(clips: Sequence[ScoredClip], start: Mapping[int, ScoredClip]) -> dict[int, ScoredClip]:
    """Return the clips of a checkpoint that count, by seed, with the rewards that `judge` gives lost faces and cuts."""
    scored = _scored_by_seed(clips)
    for clip in clips:
        if clip.seed in start and clip.identity_reward is None and clip.shows_no_face:
            scored[clip.seed] = replace(clip, identity_reward=0.0, motion_reward=clip.motion_reward or 0.0)
    shared = scored.keys() & start.keys()
    new_cuts = {seed for seed in shared if scored[seed].has_cut and not start[seed].has_cut}
    for seed in shared:
        if seed in new_cuts and len(new_cuts) > len(shared) / 2:
            scored[seed] = replace(scored[seed], motion_reward=0.0)
        elif scored[seed].has_cut or start[seed].has_cut:
            scored[seed] = replace(scored[seed], motion_reward=start[seed].motion_reward)
    return scored


def _mean_rewards(clips: Mapping[int, ScoredClip], seeds: Iterable[int]) -> tuple[float, float]:
    """Return the mean identity reward and the mean motion reward of the clips with these seeds."""
    likeness, motion = np.array([(clips[seed].identity_reward, clips[seed].motion_reward) for seed in seeds]).mean(0)
    return float(likeness), float(motion)


def _kept_motion(start: Mapping[int, ScoredClip], clips: Mapping[int, ScoredClip], seeds: Iterable[int]) -> float:
    """Return the mean fraction of its motion reward that a clip keeps. Clips that stay still are left out."""
    before, after = np.array([(start[seed].motion_reward, clips[seed].motion_reward) for seed in seeds]).T
    still = _STILL_FRACTION * np.median(before)
    ratios = np.array(
        [new / old if old > still else _MAX_MOTION_RATIO for old, new in zip(before, after) if max(old, new) > still]
    )
    if not ratios.size:
        return 1.0
    return float(np.minimum(ratios, max(_MAX_MOTION_RATIO, ratios.min())).mean())


def _estimate(
    name: str, start: Mapping[int, ScoredClip], clips: Mapping[int, ScoredClip], seeds: Iterable[int]
) -> tuple[float | None, int]:
    """Estimate a reward of the adapter behind `clips`, and count the clips that could be compared."""
    before, after = (
        {seed: value for seed, clip in by_seed.items() if (value := clip.reward(name)) is not None}
        for by_seed in (start, clips)
    )
    changes = [after[seed] - before[seed] for seed in seeds if seed in before and seed in after]
    if not changes:
        return None, 0
    return float(np.mean(list(before.values())) + np.mean(changes)), len(changes)


def _estimate_extra(
    name: str, start: Mapping[int, ScoredClip], clips: Mapping[int, ScoredClip], seeds: Sequence[int]
) -> float | None:
    """Estimate an extra reward, or return None if it fails on most of the seeds on which it worked at the start."""
    value, compared = _estimate(name, start, clips, seeds)
    return value if 2 * compared >= _estimate(name, start, start, seeds)[1] else None


def _keeps_likeness(new: Candidate, current: Candidate) -> bool:
    return new.likeness >= current.likeness - LIKENESS_NOISE


def _keeps_extra(name: str, new: Candidate, current: Candidate, sft: Candidate) -> bool:
    before = current.extra.get(name, -math.inf)
    now = new.extra.get(name, -math.inf)  # Without a score, only an unlimited tolerance is kept.
    return now >= min(before, max(before, sft.extra.get(name, before)) - new.tolerances[name])


def _keeps_motion(new: Candidate, current: Candidate, sft: Candidate) -> bool:
    return new.motion >= min(current.motion, MOTION_KEPT * max(current.motion, sft.motion))


def _keeps_semantics(new: Candidate, current: Candidate, sft: Candidate) -> bool:
    if new.semantics is None or current.semantics is None:
        return True
    noise = 2 * SEMANTICS_DEVIATION / math.sqrt(new.clips or 1)
    return new.semantics >= min(current.semantics, SEMANTICS_KEPT * max(current.semantics, sft.semantics or 0) - noise)
