"""Rewords a verdict's problems for tenants. The operator's texts name recipe keys, commands and storage locations.

A verdict says whether a person's trained adapter is good enough, judged by its test clips, and lists its problems.
Tenants are the API's customers, who cannot change the server's settings or run its commands.
"""

from __future__ import annotations

from dataclasses import dataclass

from magicid.evaluation.verdict import Problem

_ASK = "ask the operator"
_JUDGE = "judge a few videos yourself"
_OTHER_SETTINGS = f"{_JUDGE}, or ask the operator to train with other settings"


@dataclass(frozen=True)
class _Advice:
    """A problem's texts for tenants.

    Attributes:
        message: It is empty if tenants may read the operator's description.
        needs_training: Whether only a key that can train the person can follow `action`.
    """

    message: str
    action: str
    needs_training: bool = False


def _add_photos(photos: str, message: str = "") -> _Advice:
    return _Advice(message, f"add {photos} and train again", needs_training=True)


_SHARPER = "sharper, more varied photos"
_OTHER_PLACES = "photos from other places"
_BY_CODE = {
    "training_failed": _Advice("the last training failed", "train again", needs_training=True),
    "few_verified": _add_photos(_SHARPER),
    "skin_colour": _add_photos("photos that show the skin in other light"),
    "hair_colour": _add_photos("photos that show the top of the head in other light"),
    "low_motion": _Advice("", _OTHER_SETTINGS),
    "low_prompt_score": _add_photos(_OTHER_PLACES),
    "training_warning": _Advice("the training did not improve the videos as expected", _OTHER_SETTINGS),
    "not_served": _Advice("videos do not use the last trained version", "to try it, name that version in a request"),
    "no_consent": _Advice("the person has not consented to this version", "ask the operator"),
    "no_clips": _Advice("this version was not measured on test clips", _JUDGE),
    "clips_failed": _Advice("too many of this version's test clips failed", _JUDGE),
    "no_threshold": _Advice("this server cannot verify the faces in the test clips", _JUDGE),
    "unreadable": _Advice("the measurements cannot be read", "try again later, or ask the operator"),
    "unfinished": _Advice("the last training or its measurement has not finished", f"wait for it, or {_JUDGE}"),
}
_BY_CAUSE = {  # Any other cause gets the advice for the problem's code.
    "lost_motion": _Advice("the person moves less than usual in this version's videos", _OTHER_SETTINGS),
    "lost_prompt": _add_photos(_OTHER_PLACES, "this version follows prompts less closely than usual"),
    "low_likeness": _add_photos(_SHARPER, "this version does not resemble the person"),
    "likeness_not_measured": _Advice("the likeness could not be measured during the training", _JUDGE),
}
_CHANGED_BY_HPO = {  # Other photos would not help.
    "skin_colour": _Advice("the training changed the colour of the skin", _OTHER_SETTINGS),
    "hair_colour": _Advice("the training changed the colour of the hair or head covering", _OTHER_SETTINGS),
}
# Releases up to 0.6.0 stored the job's warnings without a code, so a phrase identifies each kind.
_LEGACY_CAUSES = {
    "base model's motion": "lost_motion",
    "base model's prompt": "lost_prompt",
    "does not resemble": "low_likeness",
    "could not be measured": "likeness_not_measured",
}
_HELD = _Advice(
    "the last trained version did worse in tests than an earlier one, so videos do not use it",
    "keep using the current version",
)


def _legacy_cause(warning: str) -> str:
    return next((cause for phrase, cause in _LEGACY_CAUSES.items() if phrase in warning), "")


def for_tenant(problem: Problem, *, can_train: bool, is_held: bool, is_operator: bool = False) -> tuple[str, str]:
    """Return a problem's message and action.

    Args:
        can_train: Whether the key can add photos of the person and train them.
        is_held: Whether the job held the version back, because it validated worse.
        is_operator: Whether the key is an admin's, who cannot be told to ask the operator.
    """
    advice = _BY_CODE[problem.code]
    if problem.code == "training_warning":
        advice = _BY_CAUSE.get(problem.cause or _legacy_cause(problem.problem), advice)
    elif problem.code == "not_served" and is_held:
        advice = _HELD
    elif problem.cause == "hpo_colour":
        advice = _CHANGED_BY_HPO[problem.code]
    needs_operator = advice.needs_training and not can_train
    action = f"{_ASK} to {advice.action}" if needs_operator else advice.action
    if is_operator:
        action = action.replace(f"{_ASK} to ", "").replace(_ASK, "see `magicid status`")
    return advice.message or problem.problem, action
