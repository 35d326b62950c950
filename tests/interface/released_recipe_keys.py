"""Records the recipe keys that a release accepts: `python -m tests.interface.released_recipe_keys`.

Run the command in the release's own checkout. It replaces released_recipe_keys.txt, so the tests need no git history.
"""

from pathlib import Path
from typing import get_args

from magicid.recipe import Recipe
from magicid.recipe.section import Section
from magicid.version import VERSION

FILE = Path(__file__).with_suffix(".txt")


def read():
    """Return the dotted keys and sections that the last release accepts."""
    return {line for line in FILE.read_text().splitlines() if not line.startswith("#")}


def fields_by_key(section=Recipe, prefix=""):
    """Return the field of each dotted key and subsection. `*` stands for any name in a table of sections."""
    fields = {}
    for name, field in section.model_fields.items():
        fields[prefix + name] = field
        if _is_section(field.annotation):
            fields |= fields_by_key(field.annotation, f"{prefix}{name}.")
        for entry in filter(_is_section, get_args(field.annotation)):
            fields |= fields_by_key(entry, f"{prefix}{name}.*.")
    return fields


def _is_section(annotation):
    return isinstance(annotation, type) and issubclass(annotation, Section)


if __name__ == "__main__":
    FILE.write_text("\n".join([f"# The recipe keys of release {VERSION}", *sorted(fields_by_key())]) + "\n")
