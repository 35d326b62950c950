"""Rewords a verdict's problems for tenants. The operator's texts name recipe keys, commands and storage locations."""

from __future__ import annotations

from dataclasses import dataclass

from magicid.operations.verdict import Problem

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


_SHARPER, _OTHER_PLACES = "sharper, more varied photos", "captioned photos from other places"
_BY_CODE = {
    "training_failed": _Advice("the last training failed", "train again", needs_training=True),
    "few_verified": _add_photos(_SHARPER),
    "skin_colour": _add_photos("photos that show the skin in daylight"),
    "hair_colour": _add_photos("photos that show the top of the head in daylight"),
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
# Runs store the job's warnings as text without a code, so a phrase identifies each kind.
_BY_WARNING = {
    "base model's motion": _Advice("the person moves less than usual in this version's videos", _OTHER_SETTINGS),
    "base model's prompt": _add_photos(_OTHER_PLACES, "this version follows prompts less closely than usual"),
    "does not resemble": _add_photos(_SHARPER, "this version does not resemble the person"),
    "could not be measured": _Advice("the likeness could not be measured during the training", _JUDGE),
}
_HELD = _Advice(
    "the last trained version did worse in tests than an earlier one, so videos do not use it",
    "keep using the current version",
)


def for_tenant(problem: Problem, *, can_train: bool, is_held: bool) -> tuple[str, str]:
    """Return a problem's message and action.

    Args:
        can_train: Whether the key can add photos of the person and train them.
        is_held: Whether the job held the version back, because it validated worse.
    """
    advice = _BY_CODE[problem.code]
    if problem.code == "training_warning":
        advice = next((each for phrase, each in _BY_WARNING.items() if phrase in problem.problem), advice)
    elif problem.code == "not_served" and is_held:
        advice = _HELD
    elif not advice.message and "HPO" in problem.problem:  # The photos are not the cause.
        advice = _Advice(problem.problem.replace("HPO", "the training"), _OTHER_SETTINGS)
    needs_operator = advice.needs_training and not can_train
    return (
        advice.message or problem.problem,
        f"ask the operator to {advice.action}" if needs_operator else advice.action,
    )
