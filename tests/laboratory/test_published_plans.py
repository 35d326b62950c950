"""`make lab-full` runs exactly the plans behind the manual's results, with the options that the manual gives.

A plan is a named experiment of `magicid.laboratory`. The manual's results are the pages and Parquet files in
docs/results.
"""

import re
from pathlib import Path

from magicid.laboratory._other_plans import OTHER_PLANS
from magicid.laboratory.plans import PLANS

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "docs/results"
PLAN_OF_FILE = {
    "test-captions": "full",
    "test-pairs": "pairs",
    "test-recipe": "recipe",
}  # Others have their plan's name.


def plans_of_target(target):
    """Return the plans that a target of the Makefile runs, each with its options."""
    (commands,) = re.findall(rf"^{target}:.*\n((?:\t.*\n)+)", (ROOT / "Makefile").read_text(), re.M)
    return dict(re.findall(r"\$\(call study,([\w-]+),?(.*)\)", commands))


def test_lab_full_runs_the_plans_of_the_stored_results_and_of_the_manual_s_commands():
    stored = {PLAN_OF_FILE.get(file.stem, file.stem) for file in RESULTS.glob("*.parquet")} - {"job"}
    pages = "\n".join(page.read_text() for page in [RESULTS.with_suffix(".md"), *RESULTS.glob("*.md")])
    commands = {(plan, options.strip()) for plan, options in re.findall(r"--plan ([\w-]+)([\w -]*)", pages)}
    plans = plans_of_target("lab-full")
    assert plans.keys() == stored | {plan for plan, _ in commands}
    assert commands <= plans.items()


def test_the_plans_that_no_target_runs_are_in_their_own_module():
    assert PLANS.keys() - OTHER_PLANS.keys() == {*plans_of_target("lab"), *plans_of_target("lab-full")}
