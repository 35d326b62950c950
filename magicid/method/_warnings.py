"""Builds the warnings about an adapter's validation clips. Each keeps the adapter from counting as ready for use.

Preference training (HPO) starts from the fine-tuned SFT adapter. A `Candidate` holds the rewards of one checkpoint, and
a `Retention` holds the fractions of the base model's motion and prompt rewards that an adapter keeps.
"""

from __future__ import annotations

from magicid.errors import MagicIDError
from magicid.method import candidates, retention
from magicid.method.candidates import FALLBACK_CLIPS
from magicid.method.rounds import Choice
from magicid.recipe import Recipe
from magicid.schema import Candidate, Retention


def describe_loss_to_sft(first_round: Choice) -> str:
    """Describe the rewards in which the first round's choice loses to the SFT adapter, or return "" if it does not."""
    best = first_round.best
    sft = first_round.candidates[0]
    return candidates.describe_loss(best, sft) if candidates.loses_to_sft(best, sft) else ""


def adapter_warnings(
    recipe: Recipe,
    scores: Candidate | None,
    *,
    sft_fallback: str = "",
    loss_to_sft: str = "",
    start: Retention | None = None,
    is_held: bool = False,
) -> dict[str, list[str]]:
    """Return the warnings about the quality of a finished adapter, as [problem, action] by code.

    Runs store the codes, so they must not change.

    Args:
        recipe: The recipe with the person's overrides.
        scores: The adapter's validation scores, if it has any.
        sft_fallback: `Choice.sft_fallback` of the first round.
        loss_to_sft: The result of `describe_loss_to_sft`.
        start: The retention that was measured at the start of the adapter's round. It decides only the advice.
        is_held: Whether the adapter is published without being served.
    """
    warnings: dict[str, MagicIDError | None] = {}
    least = recipe.identities.outlier_similarity
    was_validated = recipe.hpo.steps and recipe.hpo.validates
    if sft_fallback:
        problem = f"the SFT adapter was published, because {sft_fallback}"
        action = "lower hpo.learning_rate in the person's overrides and run `magicid retrain`, which reuses their SFT"
        warnings["sft_fallback"] = MagicIDError(problem, action)
    if loss_to_sft:
        problem = f"published, but HPO's first round validated worse than SFT: {loss_to_sft}"
        action = (
            f"compare their clips in report.html; with {FALLBACK_CLIPS} or more hpo.validation_clips and "
            "repository.trained_clips, the job would publish the SFT adapter instead"
        )
        warnings["worse_than_sft"] = MagicIDError(problem, action)
    if was_validated and not is_held:
        warnings["low_likeness" if scores else "likeness_not_measured"] = candidates.not_learnt(scores, least)
    warnings["lost_motion"] = retention.lost_motion(scores, recipe.hpo, start)
    warnings["lost_prompt"] = retention.lost_prompt(scores)
    return {code: [warning.problem, warning.action] for code, warning in warnings.items() if warning}
