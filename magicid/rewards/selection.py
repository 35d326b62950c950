"""Hybrid pair selection: preference pairs from clips and their three rewards, in the order of MagicID's section 3.4.

1. P_id: a photo held still (V_id) is preferred to a clip of the base model (V_s) whose likeness R_id is lower, unless
   too much motion R_dy would be lost.
2. P_dy: a clip dominates another if it is better in all of R_id, R_dy and R_sem. The upper front are the clips that
   nobody dominates, the lower front those that dominate nobody. Winners come from the upper front, losers from the
   lower one, the widest gaps in R_id first.

Beyond the paper, with `selection.fronts = "prompt"`: each prompt has fronts of its own, because it is the prompt that
decides how much a clip moves, and each V_t clip's first frame held still, V_still, takes part in them. All is decided
on raw, continuous rewards, with a reason for whatever is left out.

Measured on the eight people of docs/results.md, 36 clips each: with fronts over all prompts 7 % of the pairs share a
prompt, and in 38 % the winner moves more than clips of its own prompt do. With fronts of their own V_still loses in
71 % of the pairs, and a person has about 30 pairs.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from magicid import recipe
from magicid.errors import RewardError
from magicid.recipe.needed import USED
from magicid.rewards.identity import identity_reward
from magicid.schema import (
    BASE_CLIP,
    STATIC_CLIP,
    STILL_CLIP,
    TRAINED_CLIP,
    FaceClip,
    Pair,
    Rejected,
    ScoredClip,
)
from magicid.storage import sha256_json

# USED is defined in magicid.recipe.needed, and was released under this module's name.
__all__ = [
    "DYNAMIC_PAIR", "LOOKED_AT", "STATIC_PAIR", "STILL_PAIR", "USED", "Selection", "dominates", "lower_front",
    "select_pairs", "upper_front", "with_faces", "with_identity_reward", "with_stills",
]  # fmt: skip

STATIC_PAIR, DYNAMIC_PAIR, STILL_PAIR = "P_id", "P_dy", "P_still"
# Frames of a clip in which HPO follows a face: one is decoded with all before it, so later ones cost more.
LOOKED_AT = 9


@dataclass(frozen=True)
class Selection:
    """The pairs of one identity, the reasons, and the fronts as clip ids.

    P_id then P_dy, each by falling gap in R_id, then the P_still of recipes of earlier versions.
    """

    pairs: list[Pair] = field(default_factory=list)
    dropped: list[Rejected] = field(default_factory=list)
    upper: list[str] = field(default_factory=list)
    lower: list[str] = field(default_factory=list)


# ---- rewards and fronts ---------------------------------------------------------------------------------------------


def with_identity_reward(
    clips: Sequence[ScoredClip], references: Sequence[Sequence[float]] | NDArray[Any]
) -> list[ScoredClip]:
    """Copies of the clips with R_id against these references, from the face embeddings they carry; no model is needed.

    Args:
        clips: those without embeddings keep a null reward and its reason.
        references: unit embeddings (N, D) of one person, by the same recogniser.
    """
    people = np.asarray(references, dtype=np.float64)
    scored = []
    for clip in clips:
        reward, reason = None, clip.identity_error
        rows = [row for row in clip.embeddings or [] if row is not None]
        if rows:
            try:
                reward, reason = identity_reward(np.asarray(rows, dtype=np.float64), people), None
            except (RewardError, ValueError) as error:
                reason = str(error)
        if reward is None and not reason:
            reason = "no face was found in any frame" if clip.embeddings else "its face embeddings were not computed"
        scored.append(dataclasses.replace(clip, identity_reward=reward, identity_error=reason))
    return scored


def with_stills(clips: Sequence[ScoredClip]) -> list[ScoredClip]:
    """The clips, and after them V_still: the first frames of V_t clips, held still, where the run has their latents.

    Nothing of them moves, so R_dy is 0. R_id follows from the frame's embedding, by `with_identity_reward`.
    """
    return [*clips, *(_still(clip) for clip in clips if clip.still_uri)]


def _still(clip: ScoredClip) -> ScoredClip:
    return ScoredClip(
        clip_id=f"{clip.clip_id}-still",
        kind=STILL_CLIP,
        identity_id=clip.identity_id,
        method="still",
        prompt_id=clip.prompt_id,
        prompt=clip.prompt,
        seed=clip.seed,
        latents_uri=clip.still_uri,
        text_uri=clip.text_uri,
        source_id=clip.clip_id,
        embeddings=(clip.embeddings or [])[:1],
        motion_reward=0.0,
        semantics_reward=clip.still_semantics,
        semantics_error=clip.semantics_error,
    )


def dominates(a: NDArray[Any], b: NDArray[Any]) -> NDArray[np.bool_]:
    """Whether a is better than b in all rewards: (..., R) and (..., R), broadcast, to (...). Never with a NaN."""
    return np.asarray((np.asarray(a) > np.asarray(b)).all(axis=-1))


def upper_front(rewards: NDArray[Any]) -> NDArray[np.bool_]:
    """Which rows nobody dominates.

    Args:
        rewards: (N, R) float, NaN for a missing reward.

    Returns:
        bool (N,); a row with a missing reward is on neither front and dominates nobody.
    """
    return ~_beats(rewards).any(axis=0) & ~np.isnan(rewards).any(axis=1)


def lower_front(rewards: NDArray[Any]) -> NDArray[np.bool_]:
    """Which rows dominate nobody; otherwise as `upper_front`."""
    return ~_beats(rewards).any(axis=1) & ~np.isnan(rewards).any(axis=1)


def _beats(rewards: NDArray[Any]) -> NDArray[np.bool_]:
    """Whether one row dominates another: (N, R) to (N, N)."""
    if np.ndim(rewards) != 2 or (len(rewards) and not rewards.shape[1]):
        raise ValueError(f"rewards must have shape (N, R), not {np.shape(rewards)}")
    beats = np.ones((len(rewards), len(rewards)), bool)
    for column in rewards.T:  # one reward at a time needs no (N, N, R) array
        beats &= column[:, None] > column[None, :]
    return beats


# ---- pairs ----------------------------------------------------------------------------------------------------------


def select_pairs(identity_id: str, scored: Sequence[ScoredClip], settings: recipe.Selection) -> Selection:
    """The preference pairs of one identity.

    P_id: winners from V_id, losers from V_s, where R_dy(loser) - R_dy(winner) is within `motion_tolerance`. The winner
    takes its loser's prompt (or `static_prompt`).
    P_dy: winners from the upper front, losers from the lower one. With `fronts = "all"`, of all V_s and V_t, and where
    `same_prompt`, pairs of one prompt first; with "prompt", of the V_s, V_t and V_still of each prompt, and the winner
    dominates the loser. A pair is trained under its winner's prompt.
    Of both the widest gaps R_id(winner) - R_id(loser) are taken, all above `min_identity_gap`, and of P_dy above 0.

    Only rewards that `settings.rewards` names decide, and only clips that have them take part: without the motion
    reward P_id has no tolerance, and by identity alone all clips are in one order, so that P_dy pairs any two.

    Args:
        scored: the identity's clips and V_s, with V_still (`with_stills`) and then `identity_reward`
            (`with_identity_reward`). Other identities' clips are ignored.
        settings: the recipe's section.

    Returns:
        Without pairs when none can be made; `dropped` then says why.
    """
    making, names = _Pairing(identity_id, settings), USED[settings.rewards]
    clips = making.usable(scored)

    def complete(names: Sequence[str], *kinds: str) -> list[ScoredClip]:
        return making.complete([clip for clip in clips if clip.kind in kinds], names)

    sampled = complete(names if settings.dynamic_pairs else names[:2], BASE_CLIP, TRAINED_CLIP)
    photos = complete(names[:2], STATIC_CLIP) if settings.static_pairs else []
    pairs = making.static_pairs(photos, [clip for clip in sampled if clip.kind == BASE_CLIP])
    compared = sampled + (complete(names, STILL_CLIP) if settings.fronts == "prompt" else [])
    dynamic, upper, lower = making.dynamic_pairs(compared, names)
    stills = [clip for clip in clips if clip.kind == STILL_CLIP]
    pairs += dynamic + making.still_pairs([clip for clip in sampled if clip.kind == TRAINED_CLIP], stills)
    return Selection(pairs, making.dropped, upper, lower)


def with_faces(clips: Sequence[ScoredClip]) -> list[FaceClip]:
    """The V_t clips that show a face in their first frames: those in which HPO can follow it."""
    return [
        FaceClip(clip.clip_id, clip.latents_uri, clip.text_uri, clip.landmarks[:LOOKED_AT])
        for clip in sorted(clips, key=lambda clip: clip.clip_id)
        if clip.kind == TRAINED_CLIP and clip.latents_uri and clip.text_uri
        if clip.landmarks and any(clip.landmarks[:LOOKED_AT])
    ]


@dataclass(frozen=True)
class _Pairing:
    """Makes the pairs of one identity; `dropped` says what was left out, and why."""

    identity_id: str
    settings: recipe.Selection
    dropped: list[Rejected] = field(default_factory=list)

    def usable(self, scored: Iterable[ScoredClip]) -> list[ScoredClip]:
        """The identity's clips and the shared ones that have latents, one for each id, in the order of their ids."""
        own = {c.clip_id: c for c in scored if c.kind == BASE_CLIP or c.identity_id == self.identity_id}
        usable = []
        for clip in (own[key] for key in sorted(own)):
            if clip.error is not None or clip.latents_uri is None:
                self._drop(clip, clip.error or "it has no latents", "run again to make it")
            else:
                usable.append(clip)
        return usable

    def complete(self, clips: Sequence[ScoredClip], names: Sequence[str]) -> list[ScoredClip]:
        """The clips that have all of these rewards."""
        complete = []
        for clip in clips:
            values = {name: getattr(clip, f"{name}_reward") for name in names}
            missing = [name for name, value in values.items() if value is None or not np.isfinite(value)]
            if missing:
                reasons = [f"no {name} reward: {getattr(clip, f'{name}_error') or 'not computed'}" for name in missing]
                self._drop(clip, "; ".join(reasons), "it takes no part in the selection")
            else:
                complete.append(clip)
        return complete

    def static_pairs(self, winners: Sequence[ScoredClip], losers: Sequence[ScoredClip]) -> list[Pair]:
        """P_id."""
        settings = self.settings
        if not settings.static_pairs:
            return []
        if not winners or not losers:
            self._none(STATIC_PAIR, f"{len(winners)} complete V_id and {len(losers)} complete V_s clips")
            return []
        gap = _gaps(winners, losers)
        moves_enough = np.ones_like(gap, dtype=bool)
        if "motion" in USED[settings.rewards]:
            won, lost = (np.array([c.motion_reward for c in side], dtype=np.float64) for side in (winners, losers))
            moves_enough = lost[None, :] - won[:, None] <= settings.motion_tolerance
        wide = gap > settings.min_identity_gap
        fits = moves_enough & wide
        chosen = _ranked(gap, fits, winners, losers)[: settings.static_pairs]
        for i, winner in enumerate(winners):
            if not fits[i].any():
                why = f"every V_s clip moves more than {settings.motion_tolerance:g} px per frame more than it"
                if moves_enough[i].any():
                    why = _no_gap(settings.min_identity_gap)
                self._drop(winner, f"no P_id pair: {why}", "see selection.motion_tolerance and min_identity_gap")
        self._count(STATIC_PAIR, int((~moves_enough).sum()), "beyond selection.motion_tolerance")
        self._count(STATIC_PAIR, int((moves_enough & ~wide).sum()), _no_gap(settings.min_identity_gap))
        self._count(STATIC_PAIR, int(fits.sum()) - len(chosen), "beyond selection.static_pairs")
        if not fits.any():
            self._none(STATIC_PAIR, f"none of {gap.size} candidates fits")
        own = settings.static_prompt == "own"
        return [
            self._pair(STATIC_PAIR, rank, winners[i], losers[j], winners[i] if own else losers[j])
            for rank, (i, j) in enumerate(chosen)
        ]

    def dynamic_pairs(
        self, clips: Sequence[ScoredClip], names: Sequence[str]
    ) -> tuple[list[Pair], list[str], list[str]]:
        """P_dy, and the ids of the upper and of the lower front, by these rewards."""
        settings = self.settings
        if not settings.dynamic_pairs:
            return [], [], []
        if not clips:
            self._none(DYNAMIC_PAIR, "no complete V_s or V_t clip")
            return [], [], []
        beats = _beats(np.array([[getattr(c, f"{name}_reward") for name in names] for c in clips], dtype=np.float64))
        prompts = np.unique([clip.prompt for clip in clips], return_inverse=True)[1]
        alike = prompts[:, None] == prompts[None, :]
        if settings.fronts == "prompt":
            beats &= alike
        alone = len(names) == 1  # then all clips are in one order, and each front would be a single one
        upper, lower = (np.asarray(~beats.any(axis=axis) | alone) for axis in (0, 1))
        gap, least = _gaps(clips, clips), max(0.0, settings.min_identity_gap)
        wide = gap > least  # above 0: so no clip is ever paired with itself
        fronts = upper[:, None] & lower[None, :]
        if settings.fronts == "prompt":
            fronts &= beats
        ranked = _ranked(gap, fronts & wide, clips, clips)
        chosen = sorted(ranked, key=lambda pair: not alike[pair]) if settings.same_prompt else ranked  # stable: by gap
        taken = set(chosen[: settings.dynamic_pairs])
        self._count(DYNAMIC_PAIR, int((fronts & ~wide).sum()), _no_gap(least))
        self._count(DYNAMIC_PAIR, len(ranked) - len(taken), "beyond selection.dynamic_pairs")
        if not ranked:
            self._none(DYNAMIC_PAIR, f"none of {int(fronts.sum())} pairs of the fronts fits")
        pairs = [
            self._pair(DYNAMIC_PAIR, rank, clips[i], clips[j], clips[i])
            for rank, (i, j) in enumerate(pair for pair in ranked if pair in taken)
        ]
        ids = np.array([clip.clip_id for clip in clips])
        return pairs, ids[upper].tolist(), ids[lower].tolist()

    def still_pairs(self, trained: Sequence[ScoredClip], stills: Sequence[ScoredClip]) -> list[Pair]:
        """P_still, by recipes of earlier versions: the V_t clips that move most, each against its own V_still."""
        if not self.settings.still_pairs:
            return []
        of = {still.source_id: still for still in stills}
        moving = sorted(trained, key=lambda clip: (-float(clip.motion_reward or 0.0), clip.clip_id))
        chosen = [clip for clip in moving if clip.clip_id in of][: self.settings.still_pairs]
        if not chosen:
            self._none(STILL_PAIR, f"{len(moving)} complete V_t and {len(of)} V_still clips")
        return [self._pair(STILL_PAIR, rank, clip, of[clip.clip_id], clip) for rank, clip in enumerate(chosen)]

    def _pair(self, kind: str, rank: int, winner: ScoredClip, loser: ScoredClip, prompted: ScoredClip) -> Pair:
        """A pair trained under the prompt of the clip `prompted`; its id is a content address."""
        key = ["pair", self.identity_id, kind, winner.clip_id, loser.clip_id, prompted.prompt]
        return Pair(
            pair_id=sha256_json(key)[:32],
            identity_id=self.identity_id,
            kind=kind,
            rank=rank,
            prompt=prompted.prompt,
            text_uri=prompted.text_uri or "",
            winner_id=winner.clip_id,
            winner_kind=winner.kind,
            winner_latents_uri=winner.latents_uri or "",
            winner_rewards=_rewards(winner),
            loser_id=loser.clip_id,
            loser_kind=loser.kind,
            loser_latents_uri=loser.latents_uri or "",
            loser_rewards=_rewards(loser),
        )

    def _drop(self, clip: ScoredClip, problem: str, action: str) -> None:
        self.dropped.append(Rejected("clip", clip.clip_id, f"{clip.kind}: {problem}", action))

    def _count(self, kind: str, count: int, problem: str) -> None:
        if count:
            problem = f"{count} {kind} candidates left out: {problem}"
            self.dropped.append(Rejected("pair", self.identity_id, problem, "nothing to do"))

    def _none(self, kind: str, problem: str) -> None:
        action = "look at the reasons above, or loosen the recipe's section selection"
        self.dropped.append(Rejected("pair", self.identity_id, f"no {kind} pair: {problem}", action))


def _rewards(clip: ScoredClip) -> list[float | None]:
    return [clip.identity_reward, clip.motion_reward, clip.semantics_reward]


def _gaps(winners: Sequence[ScoredClip], losers: Sequence[ScoredClip]) -> NDArray[np.float64]:
    """R_id(winner) - R_id(loser), (winners, losers)."""
    first = np.array([c.identity_reward for c in winners], dtype=np.float64)
    return first[:, None] - np.array([c.identity_reward for c in losers], dtype=np.float64)[None, :]


def _no_gap(least: float) -> str:
    return f"the gap in R_id is not above {least:g}"


def _ranked(
    gap: NDArray[np.float64], fits: NDArray[np.bool_], winners: Sequence[ScoredClip], losers: Sequence[ScoredClip]
) -> list[tuple[int, int]]:
    """Candidates (winner, loser) by falling gap; equal gaps by clip ids, whatever the order of the input."""
    candidates = [(int(i), int(j)) for i, j in np.argwhere(fits)]
    return sorted(candidates, key=lambda pair: (-gap[pair], winners[pair[0]].clip_id, losers[pair[1]].clip_id))
