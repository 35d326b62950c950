"""The experiments that `python -m magicid.laboratory` can run, by the names that its option `--plan` accepts."""

from magicid.laboratory import methods
from magicid.laboratory._other_plans import OTHER_PLANS

PLANS = {
    "small": methods.SMALL,
    "dev": methods.DEV,
    "dev-parts": methods.DEV_PARTS,
    "dev-adapters": methods.DEV_ADAPTERS,
    "recipe": methods.RECIPE,
    "sft-lengths": methods.SFT_LENGTHS,
    "pairs": methods.PAIRS,
    "full": methods.FULL,
    **OTHER_PLANS,
}
