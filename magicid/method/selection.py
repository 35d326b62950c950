"""Selects preference pairs from scored clips, following section 3.4 of the MagicID paper.

Each clip has three rewards: identity (face similarity), motion and prompt following. The paper has two kinds of pair:

1. In a static pair, a clip that only repeats one of the person's photos wins against a base model clip with a lower
   identity reward. The loser's motion reward may exceed the winner's by at most `selection.motion_tolerance`.
2. Dynamic pairs come from Pareto fronts. A clip dominates another if it is better in all three rewards. Winners come
   from the upper front, which holds the clips that no clip dominates. Losers come from the lower front, which holds the
   clips that dominate no clip.

Pairs with the largest difference in identity reward are taken first. Selection uses raw, continuous rewards, and
records a reason for everything that it drops.

The paper compares clips across all prompts, but the prompt determines how much a clip moves, so such pairs teach little
about motion. With `selection.fronts = "prompt"`, only clips of the same prompt are compared. Each clip of the SFT
adapter then also gets a still copy, which repeats its first frame. With `selection.still_copies = "own"`, a clip that
moves wins against its own copy, so that winner and loser differ in nothing but motion. With "compete", the copies
compete in the Pareto fronts like any other clip. Most shipped recipes use "prompt" and "own", and no static pairs.

A clip that has a cut or loses the person never wins a pair. Each of the recipe's `rewards.extra` ranks its own pairs
(`magicid.method.ranking`). With `selection.reward_pairs = 0`, it is a further axis of the fronts instead.

In a further round, "the SFT adapter" stands for the adapter from which that round starts.

Stored tables and messages use these symbols:

    R_id, R_dy, R_sem    the identity, motion and prompt rewards
    V_id, V_s, V_t       photo clips, the base model's clips and the SFT adapter's clips
    V_still              still copies of the SFT adapter's clips
    P_id, P_dy           static and dynamic pairs
    P_still              the pairs of `selection.still_pairs`, which only older recipes use
    P_reward:NAME        the pairs that the extra reward NAME ranked
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np
from numpy.typing import NDArray

from magicid import recipe
from magicid.errors import SelectionError
from magicid.method import ranking
from magicid.method.fronts import dominance, dominates, lower_front, upper_front
from magicid.method.pair_kinds import DYNAMIC_PAIR, REWARD_PAIR, STATIC_PAIR, STILL_PAIR
from magicid.recipe.clips import USED
from magicid.rewards.still_copies import least_motion, with_stills
from magicid.rewards.stored_faces import with_faces, with_identity_reward
from magicid.schema import BASE_CLIP, REWARD_NAMES, STATIC_CLIP, STILL_CLIP, TRAINED_CLIP, Pair, Rejected, ScoredClip
from magicid.storage import sha256_json

__all__ = [
    "DYNAMIC_PAIR",
    "STATIC_PAIR",
    "STILL_PAIR",
    "Selection",
    "dominates",
    "lower_front",
    "select_pairs",
    "upper_front",
    "with_faces",
    "with_identity_reward",
    "with_stills",
]

MIN_PRESENCE = 0.8  # A clip with a lower `presence` has lost the person, and wins no pair.


@dataclass(frozen=True)
class Selection:
    """The result of pair selection for one identity.

    Attributes:
        pairs: the static pairs and then the dynamic pairs, each sorted by descending difference in identity reward.
            The pairs of a clip and its own still copy follow, sorted by descending motion, and then the reward pairs.
        dropped: the excluded clips and pairs, with the reasons, and the warnings about extra rewards.
        upper: the ids of the clips that no other clip beats in every reward (the upper Pareto front).
        lower: the ids of the clips that beat no other clip in every reward (the lower Pareto front).
        extra: the names of the extra rewards, in their order in each pair.
    """

    pairs: list[Pair] = field(default_factory=list)
    dropped: list[Rejected] = field(default_factory=list)
    upper: list[str] = field(default_factory=list)
    lower: list[str] = field(default_factory=list)
    extra: tuple[str, ...] = ()


def select_pairs(
    identity_id: str,
    scored: Sequence[ScoredClip],
    settings: recipe.Selection,
    *,
    shorter_side: int = 0,
    extra: Sequence[str] = (),
    min_differences: Mapping[str, float] | None = None,
) -> Selection:
    """Select the preference pairs of one identity.

    In a static pair, a photo clip wins against a base model clip whose motion reward is at most `motion_tolerance`
    higher. The pair trains with the loser's prompt, unless `static_prompt` selects the winner's prompt.

    In a dynamic pair, the winner is a clip that no other clip beats in every reward, and the loser is a clip that beats
    no other clip in every reward. The pair trains with the winner's prompt. With `fronts = "all"`, all clips of the
    base model and the SFT adapter are compared, and `same_prompt` gives priority to pairs that share a prompt. With
    `fronts = "prompt"`, only clips of the same prompt are compared, and the winner must beat the loser in every reward.

    For both kinds, the pairs with the largest gap (winner's identity reward - loser's identity reward) are taken. The
    gap must exceed `min_identity_gap`, and for dynamic pairs it must also be positive.

    With `still_copies = "own"`, a clip that moves also wins a dynamic pair against its own still copy, whatever their
    other rewards are. These pairs and the Pareto pairs are each entitled to half of `dynamic_pairs`, and either kind
    may use what the other leaves.

    Only the rewards in `settings.rewards` count, and clips that lack one of them are dropped. Without the motion
    reward, static pairs ignore `motion_tolerance`. With the identity reward alone, any clip can be the winner or the
    loser of a dynamic pair.

    Args:
        scored: the identity's clips and the base model's clips, after `with_stills` and then `with_identity_reward`.
            Other identities' clips are ignored.
        settings: the recipe's `selection` section.
        shorter_side: the shorter side of the clips' frames, in pixels. In large frames, a clip must move more to beat
            its still copy. With 0, that limit is not scaled.
        extra: the names of further rewards. With `reward_pairs`, each adds its own pairs and changes no others.
            Otherwise they count in the fronts, and a sampled clip that lacks one of them is in no pair.
        min_differences: the `Reward.min_difference` of those rewards, by name.

    Returns:
        The selection. If no pair can be formed, `pairs` is empty and `dropped` gives the reasons.

    Raises:
        SelectionError: the clips were scored by different reward definitions.
    """
    pairing = _Pairing(identity_id, settings, tuple(extra))
    names = (*USED[settings.rewards], *pairing.extra_axes)
    static_names = USED[settings.rewards][:2]  # Static pairs ignore the prompt reward.
    clips = pairing.drop_unusable(scored)

    def take_complete(names: Sequence[str], *kinds: str) -> list[ScoredClip]:
        return pairing.drop_incomplete([clip for clip in clips if clip.kind in kinds], names)

    sampled = take_complete(names if settings.dynamic_pairs else static_names, BASE_CLIP, TRAINED_CLIP)

    # In static pairs, photo clips win against the base model's clips.
    photos = take_complete(static_names, STATIC_CLIP) if settings.static_pairs else []
    pairs = pairing.select_static_pairs(photos, [clip for clip in sampled if clip.kind == BASE_CLIP])

    # Dynamic pairs come from the Pareto fronts, and from moving clips and their still copies.
    stills = [clip for clip in clips if clip.kind == STILL_CLIP]
    compared = sampled
    own_copy_pairs = []
    if settings.fronts == "prompt" and settings.still_copies == "compete":
        compared = sampled + take_complete(names, STILL_CLIP)
    elif settings.fronts == "prompt" and settings.dynamic_pairs and "motion" in names:
        trained = [clip for clip in clips if clip.kind == TRAINED_CLIP]
        own_copy_pairs = pairing.select_own_copy_pairs(trained, stills, shorter_side)
    dynamic, upper, lower = pairing.select_dynamic_pairs(compared, names, own_copy_pairs)
    pairs += dynamic

    # Only some recipes ask for the remaining kinds.
    pairs += pairing.select_still_pairs([clip for clip in sampled if clip.kind == TRAINED_CLIP], stills)
    for name in extra:
        pairs += pairing.select_reward_pairs(name, clips, dynamic, (min_differences or {}).get(name, 0.0))
    return Selection(pairs, pairing.dropped, upper, lower, pairing.extra)


@dataclass(frozen=True)
class _Pairing:
    """Builds one identity's pairs, and records in `dropped` what was excluded and why."""

    identity_id: str
    settings: recipe.Selection
    extra: tuple[str, ...]
    dropped: list[Rejected] = field(default_factory=list)

    @property
    def extra_axes(self) -> tuple[str, ...]:
        """The extra rewards that count in the Pareto fronts."""
        return () if self.settings.reward_pairs else self.extra

    def drop_unusable(self, scored: Iterable[ScoredClip]) -> list[ScoredClip]:
        """Return the identity's clips and the base clips that have latents, deduplicated and sorted by id."""
        by_id = {c.clip_id: c for c in scored if c.kind == BASE_CLIP or c.identity_id == self.identity_id}
        usable = []
        for clip in (by_id[key] for key in sorted(by_id)):
            if clip.error is not None or clip.latents_uri is None:
                self._record_dropped(clip, clip.error or "it has no latents", "run again to generate it")
            else:
                usable.append(clip)
                if flaw := _reason_it_cannot_win(clip):
                    self._record_dropped(clip, f"it cannot win a pair, because {flaw}", "nothing to do")
        definitions = {clip.definition for clip in usable}
        if len(definitions) > 1:
            raise SelectionError(
                f"the clips were scored by different reward definitions ({' and '.join(sorted(definitions))})",
                "score all clips with one value of rewards.definition, in a new run directory",
            )
        return usable

    def drop_incomplete(self, clips: Sequence[ScoredClip], names: Sequence[str]) -> list[ScoredClip]:
        """Return the clips that have all of the named rewards, and record the others as dropped."""
        complete = []
        for clip in clips:
            values = {name: clip.reward(name) for name in names}
            missing = [name for name, value in values.items() if value is None or not np.isfinite(value)]
            if missing:
                reasons = [f"no {name} reward: {clip.reward_error(name) or 'not computed'}" for name in missing]
                self._record_dropped(clip, "; ".join(reasons), "it is excluded from pair selection")
            else:
                complete.append(clip)
        return complete

    def select_static_pairs(self, winners: Sequence[ScoredClip], losers: Sequence[ScoredClip]) -> list[Pair]:
        """Return the static pairs, in which a photo clip from `winners` beats a base model clip from `losers`."""
        settings = self.settings
        if not settings.static_pairs:
            return []
        if not winners or not losers:
            self._record_no_pairs(STATIC_PAIR, f"{len(winners)} complete V_id and {len(losers)} complete V_s clips")
            return []
        gap = _identity_gaps(winners, losers)
        moves_enough = np.ones_like(gap, dtype=bool)
        if "motion" in USED[settings.rewards]:
            winner_motion = np.array([clip.motion_reward for clip in winners], dtype=np.float64)
            loser_motion = np.array([clip.motion_reward for clip in losers], dtype=np.float64)
            moves_enough = loser_motion[None, :] - winner_motion[:, None] <= settings.motion_tolerance
        has_enough_gap = gap > settings.min_identity_gap
        fits = moves_enough & has_enough_gap
        chosen = _sort_by_gap(gap, fits, winners, losers)[: settings.static_pairs]

        # Record why the other candidates were left out.
        for i, winner in enumerate(winners):
            if not fits[i].any():
                reason = f"every V_s clip moves more than {settings.motion_tolerance:g} px per frame more than it"
                if moves_enough[i].any():
                    reason = _gap_message(settings.min_identity_gap)
                self._record_dropped(
                    winner, f"no P_id pair: {reason}", "see selection.motion_tolerance and min_identity_gap"
                )
        self._record_excluded(STATIC_PAIR, int((~moves_enough).sum()), "beyond selection.motion_tolerance")
        self._record_excluded(
            STATIC_PAIR, int((moves_enough & ~has_enough_gap).sum()), _gap_message(settings.min_identity_gap)
        )
        self._record_excluded(STATIC_PAIR, int(fits.sum()) - len(chosen), "beyond selection.static_pairs")
        if not fits.any():
            self._record_no_pairs(STATIC_PAIR, f"none of {gap.size} candidates fits")

        use_winner_prompt = settings.static_prompt == "own"
        return [
            self._build_pair(STATIC_PAIR, rank, winners[i], losers[j], winners[i] if use_winner_prompt else losers[j])
            for rank, (i, j) in enumerate(chosen)
        ]

    def select_dynamic_pairs(
        self, clips: Sequence[ScoredClip], names: Sequence[str], own_copy_pairs: Sequence[Pair]
    ) -> tuple[list[Pair], list[str], list[str]]:
        """Compare the clips by the rewards in `names`, and pair the best clips with the worst.

        Return these pairs and `own_copy_pairs` up to their common limit, the clip ids of the upper Pareto front
        (possible winners), and those of the lower front (possible losers).
        """
        settings = self.settings
        if not settings.dynamic_pairs:
            return [], [], []
        if not clips and not own_copy_pairs:
            self._record_no_pairs(DYNAMIC_PAIR, "no complete V_s or V_t clip")
            return [], [], []

        # Find the two fronts.
        rewards = np.array([[clip.reward(name) for name in names] for clip in clips], dtype=np.float64)
        rewards = rewards.reshape(-1, len(names))  # There may be no clips.
        can_win = np.array([not _reason_it_cannot_win(clip) for clip in clips], dtype=bool)
        prompts = np.unique([clip.prompt for clip in clips], return_inverse=True)[1]
        same_prompt = prompts[:, None] == prompts[None, :]
        may_beat = can_win[:, None] & (same_prompt | (settings.fronts == "all"))
        # With one reward the clips are totally ordered, so each front would hold a single clip.
        single_reward = len(names) == 1
        upper = (upper_front(rewards, may_beat) | single_reward) & can_win
        lower = lower_front(rewards, may_beat) | single_reward

        # Pair the upper front with the lower one, starting with the largest gap in the identity reward.
        gap = _identity_gaps(clips, clips)
        min_gap = max(0.0, settings.min_identity_gap)
        has_enough_gap = gap > min_gap  # The gap must be positive, so a clip is never paired with itself.
        fronts = upper[:, None] & lower[None, :]
        if settings.fronts == "prompt":
            fronts &= dominance(rewards, may_beat)
        ranked = _sort_by_gap(gap, fronts & has_enough_gap, clips, clips)
        # The sort is stable, so the order by gap is preserved.
        chosen = sorted(ranked, key=lambda pair: not same_prompt[pair]) if settings.same_prompt else ranked

        # Share the limit with the still copies' pairs.
        reserved_for_copies = min(len(own_copy_pairs), settings.dynamic_pairs // 2)
        taken = set(chosen[: settings.dynamic_pairs - reserved_for_copies])
        copies = own_copy_pairs[: settings.dynamic_pairs - len(taken)]

        surplus = len(ranked) - len(taken) + len(own_copy_pairs) - len(copies)
        self._record_excluded(DYNAMIC_PAIR, int((fronts & ~has_enough_gap).sum()), _gap_message(min_gap))
        self._record_excluded(DYNAMIC_PAIR, surplus, "beyond selection.dynamic_pairs")
        if not ranked and not copies:
            self._record_no_pairs(DYNAMIC_PAIR, f"none of {int(fronts.sum())} pairs of the fronts fits")

        pairs = [
            self._build_pair(DYNAMIC_PAIR, rank, clips[i], clips[j], clips[i])
            for rank, (i, j) in enumerate(pair for pair in ranked if pair in taken)
        ]
        pairs += [replace(pair, rank=rank) for rank, pair in enumerate(copies, len(pairs))]
        ids = np.array([clip.clip_id for clip in clips])
        return pairs, ids[upper].tolist(), ids[lower].tolist()

    def select_own_copy_pairs(
        self, trained: Sequence[ScoredClip], stills: Sequence[ScoredClip], shorter_side: int
    ) -> list[Pair]:
        """Pair each of the SFT adapter's clips that shows the person moving with its own still copy, by motion."""
        least = self.settings.min_motion_factor * least_motion(trained, shorter_side)
        pairs: list[Pair] = []
        for clip, still in _with_own_copies(trained, stills):
            if clip.motion_reward is None or None in map(clip.reward, ("identity", *self.extra_axes)):
                continue  # `drop_incomplete` has recorded the reason.
            if clip.motion_reward >= least:
                pairs.append(self._build_pair(DYNAMIC_PAIR, len(pairs), clip, still, clip))
            else:
                problem = f"it does not beat its still copy, because it moves less than {least:.2g} px per frame"
                self._record_dropped(clip, problem, "nothing to do")
        return pairs

    def select_still_pairs(self, trained: Sequence[ScoredClip], stills: Sequence[ScoredClip]) -> list[Pair]:
        """Pair the SFT adapter's clips that move most with their own still copies, which are the losers.

        A still copy repeats the clip's first frame. Only older recipes use these pairs (`selection.still_pairs`).
        """
        if not self.settings.still_pairs:
            return []
        chosen = _with_own_copies(trained, stills)[: self.settings.still_pairs]
        if not chosen:
            self._record_no_pairs(STILL_PAIR, f"{len(trained)} complete V_t and {len(stills)} V_still clips")
        return [self._build_pair(STILL_PAIR, rank, clip, still, clip) for rank, (clip, still) in enumerate(chosen)]

    def select_reward_pairs(
        self, name: str, clips: Sequence[ScoredClip], dynamic: Sequence[Pair], min_difference: float
    ) -> list[Pair]:
        """Return the pairs that one extra reward ranks by itself, and record a warning if it decides almost nothing."""
        trained = [clip for clip in clips if clip.kind == TRAINED_CLIP]
        may_win = {clip.clip_id for clip in trained if not _reason_it_cannot_win(clip)}
        pareto = [pair for pair in dynamic if pair.loser_kind != STILL_CLIP]
        ranked = ranking.rank(name, trained, may_win, min_difference)
        kind = REWARD_PAIR + name
        chosen = ranked.pairs[: self.settings.reward_pairs]
        is_axis = name in self.extra_axes
        if warning := ranked.warning(len(pareto if is_axis else chosen), is_axis=is_axis):
            self.dropped.append(warning)
        if not is_axis:
            for (cause, _), count in ranked.obstacles.items():
                self._record_excluded(kind, count, cause)
            self._record_excluded(kind, len(ranked.pairs) - len(chosen), "beyond selection.reward_pairs")
        return [self._build_pair(kind, rank, winner, loser, winner) for rank, (winner, loser) in enumerate(chosen)]

    def _build_pair(self, kind: str, rank: int, winner: ScoredClip, loser: ScoredClip, prompted: ScoredClip) -> Pair:
        """Build a pair that trains with the prompt of the clip `prompted`. Its id is a hash of its content."""
        key = ["pair", self.identity_id, kind, winner.clip_id, loser.clip_id, prompted.prompt]
        names = (*REWARD_NAMES, *self.extra)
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
            winner_rewards=[winner.reward(name) for name in names],
            loser_id=loser.clip_id,
            loser_kind=loser.kind,
            loser_latents_uri=loser.latents_uri or "",
            loser_rewards=[loser.reward(name) for name in names],
        )

    def _record_dropped(self, clip: ScoredClip, problem: str, action: str) -> None:
        self.dropped.append(Rejected("clip", clip.clip_id, f"{clip.kind}: {problem}", action))

    def _record_excluded(self, kind: str, count: int, problem: str) -> None:
        if count:
            problem = f"{count} {kind} candidates left out: {problem}"
            self.dropped.append(Rejected("pair", self.identity_id, problem, "nothing to do"))

    def _record_no_pairs(self, kind: str, problem: str) -> None:
        action = "check the reasons above, or relax the recipe's selection settings"
        self.dropped.append(Rejected("pair", self.identity_id, f"no {kind} pair: {problem}", action))


def _reason_it_cannot_win(clip: ScoredClip) -> str:
    """Return the reason why a clip must not win any pair, or "" if it may win."""
    if clip.has_cut:
        return "it has a cut"
    if clip.presence is not None and clip.presence < MIN_PRESENCE:
        return f"the person is missing from {1 - clip.presence:.0%} of it"
    return ""


def _with_own_copies(clips: Sequence[ScoredClip], stills: Sequence[ScoredClip]) -> list[tuple[ScoredClip, ScoredClip]]:
    """Return each clip that may win and has a still copy, together with that copy, sorted by descending motion."""
    still_by_source = {still.source_id: still for still in stills}
    winners = [clip for clip in clips if clip.clip_id in still_by_source and not _reason_it_cannot_win(clip)]
    winners.sort(key=lambda clip: (-(clip.motion_reward or 0.0), clip.clip_id))
    return [(clip, still_by_source[clip.clip_id]) for clip in winners]


def _identity_gaps(winners: Sequence[ScoredClip], losers: Sequence[ScoredClip]) -> NDArray[np.float64]:
    """Return a matrix whose entry (i, j) is the identity reward of `winners[i]` minus that of `losers[j]`."""
    first = np.array([c.identity_reward for c in winners], dtype=np.float64)
    return first[:, None] - np.array([c.identity_reward for c in losers], dtype=np.float64)[None, :]


def _gap_message(min_gap: float) -> str:
    return f"the gap in R_id is not above {min_gap:g}"


def _sort_by_gap(
    gap: NDArray[np.float64], fits: NDArray[np.bool_], winners: Sequence[ScoredClip], losers: Sequence[ScoredClip]
) -> list[tuple[int, int]]:
    """Return the (winner, loser) indices where `fits` is True, sorted by descending `gap` and then by clip id."""
    candidates = [(int(i), int(j)) for i, j in np.argwhere(fits)]
    return sorted(candidates, key=lambda pair: (-gap[pair], winners[pair[0]].clip_id, losers[pair[1]].clip_id))
