"""Choose which HPO (preference training) checkpoint to publish, by scoring validation clips from each one.

The best checkpoint is not always the last. Each saved checkpoint generates a few clips with the same prompts and seeds
as the SFT adapter's clips, so that adapters are compared on matched clips.

Matching needs far fewer clips than independent prompts and seeds would, because a clip's face similarity has a
standard deviation of 0.03 between two adapters but 0.16 between prompts. These figures were measured on eight people of
the face world (the cartoon test setup), with the face recogniser used for the published results
(docs/results/test-captions.parquet, steps 145 and 170).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import numpy as np

from magicid.errors import MagicIDError
from magicid.schema import Candidate, ScoredClip

# Between consecutive checkpoints in the face world, a clip's identity reward varies by 0.03 and its motion
# reward by 12% (standard deviations). Differences within the two margins below are treated as noise.
LIKENESS_NOISE = 0.05  # in units of the identity reward (cosine similarity)
# The fraction of the SFT adapter's motion that a checkpoint must keep. HPO is meant to increase motion.
MOTION_KEPT = 0.8


def judge(trained: Sequence[ScoredClip], kept: Mapping[int, Sequence[ScoredClip]]) -> list[Candidate]:
    """Estimate the likeness (face similarity) and motion of the SFT adapter and of each saved HPO checkpoint.

    The SFT adapter's estimates are its mean rewards over all of its clips. A checkpoint has only a few clips, so it is
    compared with the SFT adapter on the seeds that all adapters share:

        likeness = mean(SFT, all seeds) + mean(checkpoint, shared seeds) - mean(SFT, shared seeds)
        motion   = mean(SFT, all seeds) * mean(checkpoint, shared seeds) / mean(SFT, shared seeds)

    The first line averages the identity reward, and the second averages the motion reward.

    Args:
        trained: The SFT adapter's scored clips of the person.
        kept: The scored clips of each checkpoint, by HPO step.

    Returns:
        The candidates in order of step, starting with the SFT adapter at step 0. A checkpoint whose clips show no face
        is omitted. The list is empty if the SFT adapter's clips, or those of all checkpoints, show no face.
    """
    complete = {step: _scored_by_seed(clips) for step, clips in {0: trained, **kept}.items()}
    complete = {step: clips for step, clips in sorted(complete.items()) if clips}
    if 0 not in complete or len(complete) == 1:
        return []
    common, sft = set.intersection(*map(set, complete.values())), complete[0]
    likeness, motion = _mean_rewards(sft, sft)
    candidates = []
    for step, clips in complete.items():
        # If no seed is common to all adapters, compare each with the SFT adapter on the seeds that the two share.
        seeds = sorted(common or clips.keys() & sft.keys())
        means, baseline = (
            (_mean_rewards(clips, seeds), _mean_rewards(sft, seeds))
            if seeds
            else (_mean_rewards(clips, clips), (likeness, motion))
        )
        candidates.append(
            Candidate(
                step=step,
                likeness=likeness + means[0] - baseline[0],
                motion=motion * means[1] / max(baseline[1], 1e-6),
                video_uri=clips[min(seeds or clips)].video_uri,
            )
        )
    return candidates


def best(sft: Candidate, kept: Sequence[Candidate]) -> Candidate:
    """Return the checkpoint with the best face similarity among those with `motion >= MOTION_KEPT * sft.motion`.

    If no checkpoint has that much motion, return the one with the most motion. Ties, including differences within
    `LIKENESS_NOISE`, go to the latest checkpoint, because it has trained longest on the preference pairs.

    Args:
        kept: At least one HPO checkpoint, in order of step. It does not include the SFT adapter.
    """
    moving = [candidate for candidate in kept if candidate.motion >= MOTION_KEPT * sft.motion]
    if not moving:
        return max(kept, key=lambda candidate: (candidate.motion, candidate.step))
    highest = max(candidate.likeness for candidate in moving)
    return [candidate for candidate in moving if candidate.likeness >= highest - LIKENESS_NOISE][-1]


def not_learnt(chosen: Candidate | None, least: float) -> MagicIDError | None:
    """Return a warning if the published adapter's clips do not measurably resemble the person, and None otherwise.

    Args:
        chosen: The published candidate, or None if its validation clips show no face.
        least: The lowest face similarity that counts as the same person (`identities.outlier_similarity`).
    """
    if chosen is None:  # With so few clips, the prompts alone can be the cause.
        return MagicIDError(
            "published, but the likeness could not be measured: its validation clips show no face",
            "look at its clips in report.html",
        )
    if chosen.likeness >= least:
        return None
    return MagicIDError(
        f"published, but the person is not learnt: its clips resemble the photos by {chosen.likeness:.2f}; two photos "
        f"of one person score {least:g} or more",
        "look at them in report.html; start a run with sharper, more varied, captioned photos, or more sft.steps",
    )


def _scored_by_seed(clips: Sequence[ScoredClip]) -> dict[int, ScoredClip]:
    """Return the clips that have both an identity and a motion reward, by seed."""
    return {clip.seed: clip for clip in clips if None not in (clip.identity_reward, clip.motion_reward)}


def _mean_rewards(clips: Mapping[int, ScoredClip], seeds: Iterable[int]) -> tuple[float, float]:
    """Return the mean identity reward and the mean motion reward of the clips with these seeds."""
    likeness, motion = np.array([(clips[seed].identity_reward, clips[seed].motion_reward) for seed in seeds]).mean(0)
    return float(likeness), float(motion)
