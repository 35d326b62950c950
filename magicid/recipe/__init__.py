"""The typed recipe: every setting of a run, in one TOML file.

`load("face-world")` reads a shipped recipe, `load("my.toml")` a file; `overrides` are dotted keys, `{"hpo.beta": 500}`,
on the command line `--hpo.beta=500`. Unknown keys are refused and the nearest known one is named.
The resolved copy is kept with the run and its hash marks everything the run makes.
"""

from magicid.errors import RecipeError
from magicid.recipe.clips import Prompts, Repository, Rewards, Selection
from magicid.recipe.cluster import Fleet, Pool, Resources
from magicid.recipe.evaluation import Evaluation
from magicid.recipe.memory import Memory
from magicid.recipe.people import Identities
from magicid.recipe.reading import explicit_keys, from_toml, load, parse_overrides, shipped
from magicid.recipe.section import Section
from magicid.recipe.training import Hpo, Lora, Sft, Trainer, Training
from magicid.recipe.video import ATTENTION, SAVINGS, Backbone, Sampling
from magicid.recipe.whole import IDENTITY_SECTIONS, NO_CONTENT, Recipe, S, known_keys, parse_value

__all__ = [
    "ATTENTION", "IDENTITY_SECTIONS", "NO_CONTENT", "SAVINGS", "Backbone", "Evaluation", "Fleet", "Hpo",
    "Identities", "Lora", "Memory", "Pool", "Prompts", "Recipe", "RecipeError", "Repository", "Resources", "Rewards",
    "S", "Sampling", "Section", "Selection", "Sft", "Trainer", "Training", "explicit_keys", "from_toml",
    "known_keys", "load", "parse_overrides", "parse_value", "shipped",
]  # fmt: skip
