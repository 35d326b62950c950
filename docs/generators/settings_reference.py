"""Generates the references of the recipe keys and the server settings from their Pydantic models."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo

from docs.generators.formatting import code_list, definitions, page, prose, table
from magicid import recipe as recipes
from magicid.cli.recipes import keys
from magicid.operations.planning.sizes import published_sizes
from magicid.recipe import recognisers

COMMON_KEYS = {
    "backbone.path": "the video model",
    "sampling.frames": "the length of a video",
    "prompts.file": "your own prompts",
    "identities.min_photos": "the photos that a person needs",
    "lora.rank": "the adapter's size",
    "sft.steps": "the length of SFT",
    "hpo.steps": "the length of HPO",
    "hpo.head_colour": "the loss on skin and hair colour",
    "evaluation.clips": "the test clips per person",
    "training.loggers": "the export of training curves",
}
COMMON_SETTINGS = (
    "recipe",
    "adapters",
    "database",
    "clips",
    "replica_gpus",
    "max_replicas",
    "retention_s",
    "enrolment",
    "moderation",
    "public_url",
)
SECONDS_PER_UNIT = {"day": 86400, "hour": 3600, "minute": 60}
SHOWN_RECIPES = ("wan-480p", "demo")
LONGEST_VALUE = 50  # characters; a longer value, such as a list of prompts, would fill its narrow column
NUMBER_RULES = (
    "A key whose default is an integer, such as `1` but not `1.0`, takes only integers. "
    "A number must be at least 0, unless its row says otherwise."
)
POOLS = ("generator", "identity", "motion", "semantics")  # the sections of `resources` that have the same keys


def _recipe_rows() -> dict[str, list[str]]:
    """Return the cells of each recipe key: its name, default, shipped values and description."""
    video_model_defaults = {"backbone.max_sequence_length", "backbone.licence", "trainer.shift"}
    video_model_defaults |= {f"sampling.{key}" for key in published_sizes(recipes.load("wan-480p")).model.sampling}
    video_model_defaults |= {
        "sampling.true_cfg_scale",
        "fast.lora",
        "fast.noise_levels",
        "fast.shift",
        "fast.fresh_noise",
    }
    shipped = [{key: value for key, value, _ in keys(recipes.load(name))} for name in SHOWN_RECIPES]
    rows = {}
    for key, field in _fields(recipes.Recipe):
        default = "the model's" if key in video_model_defaults else _default(field)
        values = [_shipped_value(recipe[key], default) for recipe in shipped]
        meaning = prose(field.description)
        if values_note := _values_beyond_the_default(field, default):
            meaning += f" Values: {values_note}."
        rows[key] = [f"`{key}`", *(_with_duration(key, cell) for cell in (default, *values)), meaning]
    return _with_merged_pools(rows)


def _with_duration(key: str, cell: str) -> str:
    """Add a larger unit to a key's value in seconds, as in "`604800.0` (7 days)"."""
    seconds = float(cell.strip("`")) if key.endswith("_s") and cell.startswith("`") else 0
    for unit, unit_s in SECONDS_PER_UNIT.items():
        if seconds >= unit_s:
            return f"{cell} ({seconds / unit_s:g} {unit}{'' if seconds == unit_s else 's'})"
    return cell


def _values_beyond_the_default(field: FieldInfo, default: str) -> str:
    """Return a key's type and bounds, without those that its shown default and `NUMBER_RULES` already state."""
    if field.annotation in (str, bool) and not field.json_schema_extra:
        return ""
    if field.annotation not in (int, float) or not default.startswith("`"):
        return _values(field)
    _, *bounds = _values(field).split(", ")
    if not any(bound.startswith(("≥", "above")) for bound in bounds):
        bounds.append("also negative")
    return ", ".join(bound for bound in bounds if bound != "≥ 0")


def _shipped_value(as_json: str, default: str) -> str:
    cell = "not given" if as_json == "null" else f"`{as_json}`"
    # Pydantic leaves a float key's default of 1 an integer.
    return "" if default in (cell, f"`{as_json}.0`") else cell


def _with_merged_pools(rows: dict[str, list[str]]) -> dict[str, list[str]]:
    """Replace the pools' rows with one row for each of their keys, which lists the pools' shipped values in order."""
    merged = dict(rows)
    prefix = f"resources.{POOLS[0]}."
    for name in [key.removeprefix(prefix) for key in rows if key.startswith(prefix)]:
        _, defaults, *shipped, meanings = zip(*(merged.pop(f"resources.{pool}.{name}") for pool in POOLS))
        values = [", ".join(cell or defaults[0] for cell in cells) if any(cells) else "" for cells in shipped]
        merged[f"resources.POOL.{name}"] = [f"`resources.POOL.{name}`", defaults[0], *values, meanings[0]]
    return merged


def _section_table(rows: list[list[str]]) -> tuple[str, str]:
    """Return a section's table, and a list of the values that are too long for its cells."""
    shortened = []
    long_values = []
    for key, *values, meaning in rows:
        for source, value in zip(("by default", *(f"in `{name}`" for name in SHOWN_RECIPES)), values):
            if len(value) > LONGEST_VALUE:
                long_values.append((f"{key} {source}", value))
        shortened.append([key, *("see below" if len(value) > LONGEST_VALUE else value for value in values), meaning])
    return table(["Key", "Default", *SHOWN_RECIPES, "Meaning"], shortened), definitions(long_values)


def recipe_page() -> str:
    rows = _recipe_rows()
    common = [[f"[`{key}`](#{key.partition('.')[0]})", purpose] for key, purpose in COMMON_KEYS.items()]
    blocks = ["## Common keys", table(["Key", "Sets"], common)]
    for section, field in recipes.Recipe.model_fields.items():
        if _is_model(field.annotation):
            own_rows = [row for key, row in rows.items() if key.startswith(f"{section}.")]
            blocks += [f"## {section}", prose(field.annotation.__doc__), *_section_table(own_rows)]
            if section == "resources":
                blocks.append(f"`POOL` is one of {code_list(POOLS)}. The shipped values are listed in that order.")
    introduction = (
        "A default applies only if neither your recipe nor one that it extends sets the key, so the tables also show "
        "where two [shipped recipes](../recipes.md) differ from it. `magicid recipes wan22-5b` prints any recipe's "
        "values. At the top level, `name` names the recipe in messages and results, and `extends` "
        "names a shipped recipe to start from."
    )
    return page("Recipe keys", introduction, NUMBER_RULES, *blocks)


def server_settings_page() -> str:
    from serve.settings import ServeSettings

    heads = ["Setting", "Values", "Default", "Meaning"]
    rows = {
        key: [f"`{key}`", _values(field), _with_duration(key, _default(field)), prose(field.description)]
        for key, field in _fields(ServeSettings)
    }
    common = table(heads, [rows[key] for key in COMMON_SETTINGS])
    others = table(heads, [row for key, row in rows.items() if key not in COMMON_SETTINGS])
    introduction = (
        "Pass these settings to `magicid serve` as `key=value`, or put them under `args` in `serve/config.yaml`. "
        "A location is a local path or an fsspec URL. An unknown key is rejected."
    )
    return page("Server settings", introduction, "## Common settings", common, "## Other settings", others)


def thresholds_table() -> str:
    """Return the table of each face recogniser's default thresholds."""
    known = {f"`{name}`": row for name, row in recognisers.BY_FOLDER.items()} | {"Others": recognisers.Thresholds()}
    rows = [[name, row.verified or "–", row.photo, row.stranger, row.source] for name, row in known.items()]
    return table(["Recogniser", "Verified clip", "Odd photo and selfie", "Stranger", "Source"], rows)


def _is_model(annotation: Any) -> bool:
    return isinstance(annotation, type) and issubclass(annotation, BaseModel)


def _fields(model: Any, prefix: str = "") -> Iterator[tuple[str, FieldInfo]]:
    for name, field in model.model_fields.items():
        yield from (
            _fields(field.annotation, f"{prefix}{name}.") if _is_model(field.annotation) else [(prefix + name, field)]
        )


def _default(field: FieldInfo) -> str:
    if field.is_required():
        return "required"
    if field.default is None:
        return "not given"
    default = float(field.default) if field.annotation is float else field.default
    return f"`{json.dumps(default, ensure_ascii=False)}`"


def _values(field: FieldInfo) -> str:
    extra = field.json_schema_extra
    if isinstance(extra, dict) and "enum" in extra:
        return code_list(extra["enum"])
    signs = {"ge": "≥", "gt": "above", "le": "≤", "lt": "below"}
    bounds = [
        f"{sign} {getattr(rule, key)}" for rule in field.metadata for key, sign in signs.items() if hasattr(rule, key)
    ]
    return ", ".join([_type_name(field.annotation), *bounds])


def _type_name(annotation: Any) -> str:
    origin = get_origin(annotation)
    arguments = get_args(annotation)
    if origin is Literal:
        return code_list(arguments)
    if origin is list or ... in arguments:
        return f"list of {_type_name(arguments[0])}"
    if origin is Annotated or type(None) in arguments:
        return _type_name(arguments[0])
    if origin is Union:
        return " or ".join(map(_type_name, arguments))
    names = {int: "integer", float: "number", str: "string", bool: "boolean", tuple: "two numbers", dict: "table"}
    return names[origin or annotation]
