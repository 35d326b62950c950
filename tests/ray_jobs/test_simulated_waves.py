"""How long whole runs take with the job's scheduling, in the simulation of `benchmarks/simulated_run.py`.

The simulation is seeded, and runs on its own clock. The expected ratios and hours are neither goals nor measurements on
GPUs: they are the simulation's results at the latest deliberate change of the scheduling or of the plan. A test that
fails shows the new result. If you intended it, copy it here, say why in the commit, and run `make docs`, which renews
the simulated tables in docs/benchmarks.md.
"""

import asyncio
from collections import deque
from contextlib import closing
from dataclasses import astuple

import pytest

from benchmarks.bench_fleet import saved_waits, waits
from benchmarks.simulated_cluster import Clock, Gpus, Pool
from benchmarks.simulated_run import simulate
from benchmarks.simulated_times import transformer_plan
from magicid import recipe

HOUR = 3600.0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("gpus", "load", "busy", "with_lending"), [(64, 0.55, 0.55, (0.93, 0.95)), (8, 0.27, 0.31, (0.87, 0.99))]
)
def test_people_who_enrol_at_random_wait_little_longer_than_one_person_alone(gpus, load, busy, with_lending) -> None:
    """`load` is the planned share of the GPUs' time, and `busy` the simulated one.

    `with_lending` has the factors by which lending idle GPUs changes the median wait and its 95th percentile.
    """
    simulated = waits("wan-480p", gpus, load, spread=False)
    assert simulated.busy == pytest.approx(busy, abs=0.02)
    assert simulated.ratio <= 1.3, "the 95th percentile of the waits, divided by the wait of one person alone"
    spread = waits("wan-480p", gpus, load)
    median = spread.median / simulated.median
    p95 = spread.p95 / simulated.p95
    assert (median, p95) == pytest.approx(with_lending, abs=0.03)
    advice = "run `python -m benchmarks.bench_fleet --save` and `make docs`"
    for saved, current in zip(saved_waits("wan-480p", gpus, load), (spread, simulated), strict=True):
        assert astuple(saved) == pytest.approx(astuple(current), abs=0.01), advice


@pytest.mark.slow
def test_a_batch_of_800_people_takes_at_most_23_hours_on_64_gpus() -> None:
    outcome = simulate(recipe.load("hunyuan-480p"), 800, 64)
    assert outcome.adapters == 800
    assert outcome.hours <= 23


@pytest.mark.parametrize(("people", "gpus", "expected"), [(20, 1, 1.26), (20, 2, 1.29), (20, 4, 1.37), (200, 64, 1.53)])
def test_a_run_takes_little_longer_than_its_gpus_must_work(people: int, gpus: int, expected: float) -> None:
    """`expected` is the simulated hours, divided by the plan's lower bound, in which the GPUs only run the transformer.

    The simulation adds the loading of each stage's models, the scorers, and the GPUs that idle at the end of a stage.
    """
    run_recipe = recipe.load("hunyuan-480p")
    outcome = simulate(run_recipe, people, gpus)
    assert outcome.adapters == people
    ratio = outcome.hours / transformer_plan(run_recipe).hours_on(gpus, people)
    assert ratio == pytest.approx(expected, abs=0.03)


@pytest.mark.process_timing
def test_the_simulation_gives_a_free_gpu_to_an_actor_before_a_trainer_as_ray_does() -> None:
    gpus = Gpus(1)
    order = list[str]()

    async def work(name: str) -> None:
        order.append(name)

    async def ask_in_order() -> None:
        names = ("running", "trainer", "generator")
        await asyncio.gather(*(gpus.run(Pool(1, 1, 1, deque([name]), work, name == "trainer")) for name in names))

    with closing(Clock()) as clock:
        clock.run_until_complete(ask_in_order())
    assert order == ["running", "generator", "trainer"]


@pytest.mark.parametrize(("window", "least_factor"), [(32, 1.1), (0, 1.05)], ids=["ordinary waves", "large waves"])
def test_lost_machines_cost_their_time_and_no_adapter(window: int, least_factor: float) -> None:
    """Nodes last two hours on average. That must delay the run, but by less than a factor of three."""
    run_recipe = recipe.load("hunyuan-480p", {"fleet.window": window})
    outcome, without_losses = (simulate(run_recipe, 40, 16, spot_s) for spot_s in (2 * HOUR, 0.0))
    assert outcome.adapters == 40
    assert least_factor * without_losses.hours < outcome.hours < 3 * without_losses.hours
