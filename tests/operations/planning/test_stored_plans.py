"""The plans of varied runs give the stored figures.

The comparison with the simulation allows 15%, which would hide a wrong term of a formula.
"""

from pathlib import Path

import pytest

from magicid import recipe
from magicid.operations.planning import _storage, cards, plan
from magicid.operations.planning._budget import budget
from tests.stored_figures import assert_as_stored

STORED = Path(__file__).with_name("stored_plans.json")
PLANS = {
    "fast": ("wan-480p-fast", "h100", {}),
    "streamed weights": ("wan-480p", "rtx4090", {}),
    "two experts": ("wan22-480p", "h100", {"trainer.checkpoint_every": 70, "hpo.rounds": 2}),
    "limited by the host": ("wan22-5b", "b200", {"stills.frames": 5, "evaluation.quality": "both"}),
    "kept files": (
        "hunyuan-480p",
        "h100",
        {"trainer.keep_files": True, "trainer.checkpoint_every": 700, "lora.layers": "all", "sft.preview": True},
    ),
    "intermediate evaluations": (
        "hunyuan-480p",
        "h100",
        {"evaluation.every": 130, "evaluation.sft_identities": 0, "hpo.rounds": 3, "sft.preview": False},
    ),
    "three workers": (
        "wan-480p",
        "h100",
        {"resources.workers_per_slot": 3, "sft.batch_size": 7, "hpo.batch_size": 5, "fleet.spread": False},
    ),
    "limits": (
        "wan-480p-fast",
        "a100",
        {"fleet.window": 11, "resources.slots": 5, "resources.generator.max_size": 6, "resources.identity.cpus": 3},
    ),
    "only SFT": ("wan-480p", "h100", {"hpo.steps": 0, "sft.auto_caption": False, "sft.masked": False}),
}
PEOPLE_AND_GPUS = [(1, 3), (2, 16), (7, 3), (23, 9), (75, 17), (500, 64)]


@pytest.fixture(params=PLANS)
def named_plan(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # The plan would count the sizes of any models in the checkout's models/.
    name, gpu, overrides = PLANS[request.param]
    return request.param, plan.plan(recipe.load(name, overrides), cards.get(gpu), share=None)


def test_each_stage_takes_the_stored_hours(named_plan):
    name, planned = named_plan
    for stage in planned.stages:
        hours = [stage.hours(planned.speed), *(stage.wall_hours(planned.speed, gpus) for gpus in (3, 8))]
        assert_as_stored(STORED, f"{name}: {stage.name}", [*hours, stage.cache_factor], rel=1e-5)


def test_the_budget_and_the_storage_are_the_stored_ones(named_plan):
    name, planned = named_plan
    for people, gpus in PEOPLE_AND_GPUS:
        total = budget(planned, people, gpus)
        hours = [total.hours, total.preview_hours, total.first_adapter_hours, total.first_verdicts_hours]
        sizes = [_storage.run_bytes(planned, people), _storage.peak_bytes(planned, people, gpus)]
        figures = [*hours, total.first_verdicts, *total.uses.values(), *sizes]
        assert_as_stored(STORED, f"{name}: {people} people on {gpus} GPUs", figures, rel=1e-5)
    assert_as_stored(STORED, f"{name}: bytes of the models", _storage.model_bytes(planned.recipe), rel=1e-5)
