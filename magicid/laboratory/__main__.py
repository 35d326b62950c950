"""Compares training methods: ``python -m magicid.laboratory OUT`` runs a study and saves its metrics in OUT."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path

from magicid import recipe
from magicid.errors import RecipeError
from magicid.laboratory._overrides import check_overrides
from magicid.laboratory._verdicts import summary
from magicid.laboratory.measuring import measuring
from magicid.laboratory.methods import restrict_plan
from magicid.laboratory.plans import PLANS
from magicid.laboratory.study import SEEDED, Study, clock
from magicid.utils.devices import device_name


def main(arguments: Sequence[str] | None = None) -> None:
    """Parse the command line and run the selected study once for each of its training seeds."""
    parser = argparse.ArgumentParser(prog="python -m magicid.laboratory", description=__doc__)
    parser.add_argument("out", type=Path, help="output folder; existing results in it are reused")
    parser.add_argument("--plan", choices=sorted(PLANS), default="small", help="study plan to run")
    parser.add_argument("--methods", nargs="+", default=None, help="run only these of the plan's methods, plus its SFT")
    parser.add_argument(
        "--seeds", nargs="+", type=int, default=None, help="run only these of the plan's training seeds"
    )
    parser.add_argument("--recipe", default="face-world", help="recipe that the plan's variants modify")
    parser.add_argument("--device", default="auto", help="auto, cpu or cuda")
    parser.add_argument(
        "--workers", type=int, default=None, help="number of scoring processes (default: CPU cores minus one)"
    )
    options = parser.parse_args(arguments)
    folder = options.out / options.plan
    log = clock()
    try:
        plan = restrict_plan(PLANS[options.plan], options.methods, options.seeds)
    except ValueError as error:
        parser.error(f"the plan {options.plan} has no {error}")
    try:
        settings = recipe.load(options.recipe).with_overrides(dict(plan.overrides))
        check_overrides(plan, settings)
    except RecipeError as error:
        parser.error(str(error))
    with measuring(settings, options.workers) as pool:
        device = device_name(options.device)
        # Seeds run sequentially, so an interrupted study still has complete results for the earlier seeds.
        for seed in plan.train_seeds:
            seed_overrides = {f"{name}.seed": getattr(settings, name).seed + 10_000 * seed for name in SEEDED}
            rows = Study(plan, seed, settings.with_overrides(seed_overrides), pool, folder, device, log).run()
    if verdicts := summary(folder):
        (folder / "verdicts.md").write_text(verdicts, encoding="utf-8")
        print(verdicts)
    log(f"{len(rows)} rows in {folder}; to create tables and figures, run: magicid results {folder}")


if __name__ == "__main__":
    main()
