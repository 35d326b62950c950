"""The typed recipe: every setting of a run, in one TOML file.

`load("face-world")` reads a shipped recipe and `load("my.toml")` a file. Overrides are dotted keys, such as
`{"hpo.beta": 500}` or, on the command line, `--hpo.beta=500`. An unknown key is rejected, and the error names the
nearest known one. A run stores its resolved recipe, and its adapters record the recipe's hash.
"""

from magicid.errors import RecipeError
from magicid.recipe.clips import Prompts, Repository, Rewards, Selection
from magicid.recipe.cluster import Fleet, Pool, Resources
from magicid.recipe.evaluation import Evaluation
from magicid.recipe.fast import FAST, STANDARD, Fast, Quality
from magicid.recipe.memory import Memory
from magicid.recipe.people import Identities
from magicid.recipe.reading import explicit_keys, format_overrides, from_toml, load, parse_overrides, shipped
from magicid.recipe.section import Section
from magicid.recipe.stills import Stills
from magicid.recipe.training import Hpo, Lora, Sft, Trainer, Training
from magicid.recipe.video import ATTENTION, SAVINGS, Backbone, Sampling
from magicid.recipe.whole import IDENTITY_SECTIONS, NO_CONTENT, Recipe, S, known_keys, parse_value

__all__ = [
    "ATTENTION",
    "FAST",
    "IDENTITY_SECTIONS",
    "NO_CONTENT",
    "SAVINGS",
    "STANDARD",
    "Backbone",
    "Evaluation",
    "Fast",
    "Fleet",
    "Hpo",
    "Identities",
    "Lora",
    "Memory",
    "Pool",
    "Prompts",
    "Quality",
    "Recipe",
    "RecipeError",
    "Repository",
    "Resources",
    "Rewards",
    "S",
    "Sampling",
    "Section",
    "Selection",
    "Sft",
    "Stills",
    "Trainer",
    "Training",
    "explicit_keys",
    "format_overrides",
    "from_toml",
    "known_keys",
    "load",
    "parse_overrides",
    "parse_value",
    "shipped",
]
