"""The route that says whether a person's adapter is ready."""

from __future__ import annotations

from functools import partial
from typing import Literal, cast

from fastapi import APIRouter
from fastapi.concurrency import run_in_threadpool
from pydantic import BaseModel, Field

from magicid.operations.verdict import PROBLEM_STATES, Problem
from serve.api import own_ids
from serve.api.call import Authorized, Call
from serve.api.errors import ApiError
from serve.api.model_photos import ModelName
from serve.api.models.fields import constant
from serve.schema import Target

VerdictState = Literal["ready", "flagged", "not_measured", "unfinished", "failed"]
_DEADLINE_S = 20.0
_JUDGE = "judge a few videos yourself"
# The operator's texts for these problems name commands, storage locations or private reasons.
_TENANT_TEXTS = {
    "training_failed": ("the last training failed", "train again, or ask the operator"),
    "not_served": ("videos do not use the last trained version", "choose that version, or train again"),
    "no_consent": ("the person has not consented to this version", "ask the operator"),
    "no_clips": ("this version was not measured on test clips", _JUDGE),
    "clips_failed": ("too many of this version's test clips failed", _JUDGE),
    "no_threshold": ("this server cannot verify the faces in the test clips", _JUDGE),
    "unreadable": ("the measurements cannot be read", "try again later, or ask the operator"),
    "unfinished": ("the last training or its measurement has not finished", f"wait for it, or {_JUDGE}"),
}
# Tenants may read these problems, but the operator's advice names recipe keys and commands.
_TENANT_ACTIONS = {
    "skin_colour": "add photos that show the skin in daylight and train again, or ask the operator",
    "hair_colour": "add photos that show the top of the head in daylight and train again, or ask the operator",
    "training_warning": "add sharp, captioned photos from different places and train again, or ask the operator",
}

router = APIRouter(tags=["identities"])


class VerdictProblem(BaseModel):
    """One reason why a version is not ready."""

    code: str = Field(description=f"One of {', '.join(f'`{code}`' for code in PROBLEM_STATES)}. More may be added.")
    message: str = Field(description="What is wrong.")
    action: str = Field(description="What to try.")


class ModelVerdict(BaseModel):
    """Whether a version is ready, as the run's report and `magicid status` show it."""

    object: Literal["verdict"] = constant("verdict")
    version: str | None = Field(description="The version, or null if the last training has published none.")
    state: VerdictState = Field(description="`ready` if the version was measured and has no problem.")
    problems: list[VerdictProblem] = Field(description="Why the version is not ready, worst first.")
    clips: int = Field(description="The number of held-out clips on which the version was measured.")
    verified: int = Field(description="How many of those clips passed face verification.")


@router.get("/v1/models/{model}/verdict")
async def retrieve_verdict(call: Authorized, model: ModelName) -> ModelVerdict:
    """Return whether a person's adapter is ready. Videos can be requested whatever the verdict is.

    A name without `@` gives the verdict on the person's last training, which is flagged while another version is
    served. A name with `@` gives the verdict on that version alone.
    """
    target = await run_in_threadpool(own_ids.resolve, call, model, draw=1.0)
    read = partial(_read, call, target, is_pinned="@" in model)
    return await call.context.queues.verdicts.run(call.tenant.name, read, _DEADLINE_S)


def _read(call: Call, target: Target, *, is_pinned: bool) -> ModelVerdict:
    if not (target.identity_id and target.version):
        raise ApiError(400, "invalid_value", "the base model has no verdict: name a person's model", param="model")
    call.context.check_permission([target])
    catalog = call.context.parts.catalog
    verdict = catalog.verdicts.of(target.identity_id, target.version if is_pinned else "")
    visible = {each.version for each in catalog.published.person(target.identity_id, call.tenant).versions}
    if verdict.version and verdict.version not in visible:  # The last version may have another owner.
        verdict = catalog.verdicts.of(target.identity_id, target.version)
    return ModelVerdict(
        version=verdict.version or None,
        state=cast(VerdictState, verdict.state.code),
        problems=[_describe(problem) for problem in verdict.problems],
        clips=verdict.verified.clips if verdict.verified else 0,
        verified=verdict.verified.verified if verdict.verified else 0,
    )


def _describe(problem: Problem) -> VerdictProblem:
    message, action = _TENANT_TEXTS.get(problem.code, (problem.problem, problem.action))
    return VerdictProblem(code=problem.code, message=message, action=_TENANT_ACTIONS.get(problem.code, action))
