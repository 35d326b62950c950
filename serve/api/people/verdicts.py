"""The route that says whether a person's adapter is ready."""

from __future__ import annotations

from functools import partial
from typing import Literal, cast

from fastapi import APIRouter
from fastapi.concurrency import run_in_threadpool
from pydantic import BaseModel, Field

from magicid import adapters
from magicid.adapters._decisions import State
from magicid.evaluation.verdict import PROBLEM_STATES
from magicid.recipe import Quality
from serve.api.call import AuthorizedForReview, Call
from serve.api.errors import ApiError
from serve.api.people import own_ids
from serve.api.people.standing import VersionStanding, describe_standing
from serve.api.people.tenant_advice import for_tenant
from serve.api.photos.view_routes import ModelName
from serve.api.schemas.fields import constant
from serve.schema import Target

VerdictState = Literal["ready", "flagged", "not_measured", "unfinished", "failed"]
_DEADLINE_S = 20.0

router = APIRouter(tags=["identities"])


class VerdictProblem(BaseModel):
    """One reason why a version is not ready."""

    code: str = Field(description=f"One of {', '.join(f'`{code}`' for code in PROBLEM_STATES)}. More may be added.")
    message: str = Field(description="What is wrong.")
    action: str = Field(description="What to try.")


class VerdictHint(BaseModel):
    """A reason to look at a version's videos."""

    code: str = Field(
        description="`skin_light`, `hair_light`, `wrong_traits`, `one_video` or `fast_motion`. More may be added."
    )
    message: str = Field(description="What was noticed.")
    action: str = Field(description="What to check.")


class ModelVerdict(BaseModel):
    """Whether a version is ready, as the run's report and `magicid status` show it."""

    object: Literal["verdict"] = constant("verdict")
    version: str | None = Field(description="The version, or null if the last training has published none.")
    state: VerdictState = Field(description="`ready` if the version was measured and has no problem.")
    problems: list[VerdictProblem] = Field(description="Why the version is not ready, worst first.")
    hints: list[VerdictHint] = Field([], description="Findings that do not change the state.")
    clips: int = Field(description="The number of held-out clips on which the version was measured.")
    quality: Quality | None = Field(None, description="The mode of those clips, or null if the version has none.")
    verified: int = Field(description="How many of the clips passed face verification.")
    decision: State | None = Field(description="The reviewers' decision about the version, which outranks `state`.")
    standing: VersionStanding = Field(description="Which of the person's versions is in use, or why none is.")


@router.get("/v1/models/{model}/verdict")
async def retrieve_verdict(call: AuthorizedForReview, model: ModelName) -> ModelVerdict:
    """Return whether a person's adapter is ready. The verdict itself prevents no video.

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
    standing = catalog.published.person(target.identity_id, call.tenant).standing
    visible = standing.releases
    if verdict.version and verdict.version not in visible:  # The last version may have another owner.
        verdict = catalog.verdicts.of(target.identity_id, target.version)
    enrolment = call.context.parts.enrolments.find(target.identity_id, call.tenant.name, admin=call.tenant.admin)
    is_own = enrolment is not None and enrolment.identity_id == target.identity_id  # An own id may be spelt alike.
    can_train = is_own and call.context.settings.enrolment
    is_held = visible.get(verdict.version) == adapters.HELD and standing.in_use is not None
    problems = dict.fromkeys(
        (each.code, *for_tenant(each, can_train=can_train, is_held=is_held, is_operator=call.tenant.admin))
        for each in verdict.problems
    )
    return ModelVerdict(
        version=verdict.version or None,
        state=cast(VerdictState, verdict.state.code),
        problems=[VerdictProblem(code=code, message=message, action=action) for code, message, action in problems],
        hints=[VerdictHint(code=hint.code, message=hint.problem, action=hint.action) for hint in verdict.hints],
        clips=verdict.verified.clips if verdict.verified else 0,
        quality=verdict.quality,
        verified=verdict.verified.verified if verdict.verified else 0,
        decision=standing.decisions.state_of(verdict.version) if verdict.version else None,
        standing=describe_standing(standing),
    )
