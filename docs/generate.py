"""Generates the reference pages and the tables of GPU sizes, hours and results. `make docs` runs it."""

from __future__ import annotations

import inspect
import json
import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, Union, get_args, get_origin
from unittest import mock

import typer
from pydantic import BaseModel
from pydantic.fields import FieldInfo

from docs import first_run_needs, result_tables, simulated_figures
from magicid import recipe as recipes
from magicid.cli.recipes import keys
from magicid.operations.planning import cards, fitting, plan
from magicid.operations.planning.memory import Replica
from magicid.operations.planning.sizes import published_sizes
from magicid.recipe import recognisers
from magicid.utils import markdown

ROOT = Path(__file__).parent.parent
NOTICE = "<!-- Generated from the code by `make docs`. Do not edit. -->"
# The usable GiB of the smallest common GPU of each size -> the size that it is sold as
GPU_SIZES = {cards.get(name).gib: size for name, size in {"l4": "24 GB", "l40s": "48 GB", "h100": "80 GB"}.items()}
PAGES_WITH_TABLES = (
    "README.md",
    "docs/gpus.md",
    "docs/benchmarks.md",
    "docs/method.md",
    "docs/first-gpu-run.md",
    "docs/results.md",
)
COMMON_KEYS = (
    "backbone.path",
    "sampling.frames",
    "sampling.height",
    "sampling.width",
    "prompts.file",
    "identities.min_photos",
    "lora.rank",
    "lora.alpha",
    "sft.steps",
    "sft.learning_rate",
    "sft.masked",
    "sft.preview",
    "hpo.steps",
    "hpo.learning_rate",
    "hpo.likeness",
    "hpo.motion_guidance",
    "hpo.head_colour",
    "hpo.rounds",
    "evaluation.clips",
    "memory.gpu_gib",
    "fleet.spread",
    "training.loggers",
)
SHOWN_RECIPES = ("wan-480p", "demo")
LONGEST_VALUE = 50  # characters; a longer value, such as a list of prompts, would fill its narrow column
POOLS = ("generator", "identity", "motion", "semantics")  # the sections of `resources` that have the same keys
_OVERRIDES_HELP = re.compile(r"\s*Override any recipe key with --section.key=value\.".replace(" ", r"\s+"))
_GENERATED_TABLE = re.compile(r"(<!-- generated: ([\w-]+) -->\n).*?(<!-- end -->)", re.S)


def table(heads: Sequence[str], rows: Iterable[Sequence[object]], left: int | None = None) -> str:
    cells = ([" ".join(str(cell).split()).replace("|", "\\|") for cell in row] for row in rows)
    return markdown.table(heads, cells, len(heads) if left is None else left)


def prose(text: str | None) -> str:
    """Return a description as Markdown, with angle brackets outside code spans escaped."""
    parts = inspect.cleandoc(text or "").replace("\b\n", "").split("`")
    return "`".join(part if number % 2 else part.replace("<", "\\<") for number, part in enumerate(parts))


def page(title: str, *blocks: str) -> str:
    return "\n\n".join(block.strip() for block in (f"# {title}", NOTICE, *blocks) if block) + "\n"


def shared_rows(rows: Iterable[tuple[str, ...]]) -> list[tuple[str, ...]]:
    """Return the rows that several tables have. Of those with the same first cell, only the most frequent counts."""
    by_name: dict[str, tuple[str, ...]] = {}
    for row, count in Counter(rows).most_common():
        if count > 1:
            by_name.setdefault(row[0], row)
    return sorted(by_name.values())


# ---- command line ------------------------------------------------------------------------------------------------


class Command(NamedTuple):
    """A command's help. `usage` lists its arguments, and `rows` holds the name and the meaning of each."""

    name: str
    description: str
    usage: list[str]
    rows: list[tuple[str, ...]]


def cli_page() -> str:
    from magicid.cli import app, programs
    from magicid.cli.exit_codes import EXIT_CODES

    commands = []
    # Typer returns a group of commands here, but annotates it as a single command.
    for name, command in sorted(typer.main.get_command(app).commands.items()):  # type: ignore[attr-defined]
        if name in programs.PROGRAMS:  # these pass their arguments on to a program with its own parser
            command = typer.main.get_command(import_module(programs.PROGRAMS[name][0]).app)
        commands += _commands(f"magicid {name}", command)
    heads = ["Argument", "Meaning"]
    shared = shared_rows(row for command in commands for row in command.rows)
    blocks = [
        "Optional arguments are in brackets, with their defaults. `--section.key=value` overrides any "
        "[recipe key](recipe.md).",
        "## Exit codes",
        table(["Code", "Meaning"], EXIT_CODES.items()),
        "## Common arguments",
        "These descriptions apply unless a command has its own.",
        table(heads, shared),
    ]
    for name, description, usage, rows in commands:
        own_rows = [row for row in rows if row not in shared]
        blocks += [f"{'#' * len(name.split())} {name}", f"Arguments: `{' '.join(usage)}`" if usage else ""]
        blocks += [description, table(heads, own_rows) if own_rows else ""]
    return page("Command line", *blocks)


def _commands(name: str, command: Any) -> Iterator[Command]:
    """Yield a Typer command and its subcommands."""
    description, takes_overrides = _OVERRIDES_HELP.subn("", prose(command.help))
    own = Command(name, description, [], [])
    for parameter in command.params:
        is_argument = parameter.param_type_name == "argument"
        names = parameter.name.upper() if is_argument else "/".join([*parameter.opts, *parameter.secondary_opts])
        if not getattr(parameter, "hidden", False) and "completion" not in names:
            own.usage.append(names if parameter.required else _optional(names, parameter.default))
            own.rows.append((f"`{names}`", prose(parameter.help)))
    if takes_overrides:
        own.usage.append("[--section.key=value]")
    yield own
    for child_name, child in sorted(getattr(command, "commands", {}).items()):
        yield from _commands(f"{name} {child_name}", child)


def _optional(names: str, default: object) -> str:
    if default is True:
        return f"[{names} (on by default)]"
    return f"[{names}]" if default is False or default in (None, "", [], ()) else f"[{names}={default}]"


# ---- recipe keys and server settings -----------------------------------------------------------------------------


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
        if field.annotation not in (str, bool) or field.json_schema_extra:  # Otherwise the default shows the type.
            meaning += f" Values: {_values(field)}."
        rows[key] = [f"`{key}`", default, *values, meaning]
    return _with_merged_pools(rows)


def _shipped_value(as_json: str, default: str) -> str:
    cell = "not given" if as_json == "null" else f"`{as_json}`"
    if cell == default:
        return ""
    return "a long value" if len(as_json) > LONGEST_VALUE else cell


def _with_merged_pools(rows: dict[str, list[str]]) -> dict[str, list[str]]:
    """Replace the pools' rows with one row for each of their keys, which lists the pools' shipped values in order."""
    merged = dict(rows)
    prefix = f"resources.{POOLS[0]}."
    for name in [key.removeprefix(prefix) for key in rows if key.startswith(prefix)]:
        _, defaults, *shipped, meanings = zip(*(merged.pop(f"resources.{pool}.{name}") for pool in POOLS))
        values = [", ".join(cell or defaults[0] for cell in cells) if any(cells) else "" for cells in shipped]
        merged[f"resources.POOL.{name}"] = [f"`resources.POOL.{name}`", defaults[0], *values, meanings[0]]
    return merged


def recipe_page() -> str:
    rows = _recipe_rows()
    heads = ["Key", "Default", *SHOWN_RECIPES, "Meaning"]
    blocks = ["## Common keys", ", ".join(f"[`{key}`](#{key.partition('.')[0]})" for key in COMMON_KEYS)]
    for section, field in recipes.Recipe.model_fields.items():
        if _is_model(field.annotation):
            own_rows = [row for key, row in rows.items() if key.startswith(f"{section}.")]
            blocks += [f"## {section}", prose(field.annotation.__doc__), table(heads, own_rows)]
            if section == "resources":
                blocks.append(f"`POOL` is one of {_choices(POOLS)}. The shipped values are listed in that order.")
    introduction = (
        "A default applies only if neither your recipe nor one that it extends sets the key, so the tables also show "
        "where two [shipped recipes](../recipes.md) differ from it. `magicid recipes wan22-5b` prints any recipe's "
        "values, including long ones. At the top level, `name` names the recipe in messages and results, and `extends` "
        "names a shipped recipe to start from."
    )
    return page("Recipe keys", introduction, *blocks)


def server_settings_page() -> str:
    from serve.settings import ServeSettings

    rows = [
        [f"`{key}`", _values(field), _default(field), prose(field.description)] for key, field in _fields(ServeSettings)
    ]
    introduction = (
        "Pass these settings to `magicid serve` as `key=value`, or put them under `args` in `serve/config.yaml`. "
        "A location is a local path or an fsspec URL. An unknown key is rejected."
    )
    return page("Server settings", introduction, table(["Setting", "Values", "Default", "Meaning"], rows))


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
    return "not given" if field.default is None else f"`{json.dumps(field.default, ensure_ascii=False)}`"


def _values(field: FieldInfo) -> str:
    extra = field.json_schema_extra
    if isinstance(extra, dict) and "enum" in extra:
        return _choices(extra["enum"])
    signs = {"ge": "≥", "gt": "above", "le": "≤", "lt": "below"}
    bounds = [
        f"{sign} {getattr(rule, key)}" for rule in field.metadata for key, sign in signs.items() if hasattr(rule, key)
    ]
    return ", ".join([_type_name(field.annotation), *bounds])


def _type_name(annotation: Any) -> str:
    origin = get_origin(annotation)
    arguments = get_args(annotation)
    if origin is Literal:
        return _choices(arguments)
    if origin is list or ... in arguments:
        return f"list of {_type_name(arguments[0])}"
    if origin is Annotated or type(None) in arguments:
        return _type_name(arguments[0])
    if origin is Union:
        return " or ".join(map(_type_name, arguments))
    names = {int: "integer", float: "number", str: "string", bool: "boolean", tuple: "two numbers", dict: "table"}
    return names[origin or annotation]


def _choices(values: Any) -> str:
    return ", ".join(f"`{value}`" if value != "" else '`""`' for value in values)


# ---- HTTP --------------------------------------------------------------------------------------------------------


def http_page() -> str:
    from serve.api import create_api
    from serve.api.errors import ERROR_CODES
    from serve.schema import VIDEO_ERRORS
    from serve.settings import ServeSettings

    with mock.patch("serve.api.Context"):  # the OpenAPI document needs no database or model
        document = create_api(ServeSettings(), mock.Mock()).openapi()
    blocks = [*_routes(document["paths"])]
    errors = [[status, f"`{code}`", prose(meaning)] for code, (status, meaning) in ERROR_CODES.items()]
    blocks += ["## Error codes", "A failed request returns one of these codes in `error.code`."]
    blocks += [table(["Status", "Code", "Meaning"], sorted(errors))]
    blocks += [
        "A video that fails after it was accepted has the status `failed` and one of these codes in `error.code`."
    ]
    blocks += [table(["Code", "Meaning"], [[f"`{code}`", prose(text)] for code, text in VIDEO_ERRORS.items()])]
    blocks += _objects(document["components"]["schemas"])
    introduction = (
        "Send the API key as `Authorization: Bearer KEY`. The endpoint serves the same description at `/openapi.json`. "
        "[Serving](../serving.md) has examples."
    )
    return page("HTTP API", introduction, *blocks)


def _routes(paths: Mapping[str, Any]) -> Iterator[str]:
    routes = {f"{method.upper()} {path}": route for path, own in paths.items() for method, route in own.items()}
    heads = ["Parameter", "In", "Type", "Meaning"]
    shared = shared_rows(row for route in routes.values() for row in _parameters(route))
    yield from ("## Common parameters", "These descriptions apply unless a route has its own.", table(heads, shared))
    yield "## Routes"
    for title, route in routes.items():
        rows = _parameters(route)
        yield from (f"### {title}", prose(route.get("description")), _bodies(route))
        # The title already names the parameters in the path.
        if names := [row[0] for row in rows if row in shared and row[1] != "path"]:
            yield f"[Common parameters](#common-parameters): {', '.join(names)}."
        if own_rows := [row for row in rows if row not in shared]:
            yield table(heads, own_rows)


def _parameters(route: Mapping[str, Any]) -> list[tuple[str, ...]]:
    return [
        (f"`{item['name']}`", item["in"], _schema_type(item["schema"]), prose(item.get("description")))
        for item in route.get("parameters", ())
    ]


def _objects(schemas: Mapping[str, Any]) -> Iterator[str]:
    """Describe each object, and refer to an earlier one for the fields that both have."""
    yield "## Objects"
    earlier: dict[str, dict[str, Any]] = {}
    for name, schema in sorted(schemas.items()):
        yield from (f"### {name}", prose(schema.get("description")))
        if name.removesuffix("Form") in earlier:  # A form's description names the object whose fields it has.
            continue
        fields = dict(schema.get("properties", {}))
        for other, other_fields in earlier.items():
            same = [key for key in fields if fields[key] == other_fields.get(key) and "const" not in fields[key]]
            if len(same) > 1:
                yield f"These fields are as in [{other}](#{other.lower()}): {_choices(same)}."
                fields = {key: field for key, field in fields.items() if key not in same}
        earlier[name] = fields
        if "const" in fields.get("object", {}):
            yield f"`object` is always `{fields.pop('object')['const']}`."
        if fields:
            rows = [[f"`{key}`", _schema_type(field), prose(field.get("description"))] for key, field in fields.items()]
            yield table(["Field", "Type", "Meaning"], rows)


def _bodies(operation: dict[str, Any]) -> str:
    """Name the objects in an operation's JSON request and successful response."""
    successes = [response for status, response in operation["responses"].items() if status.startswith("2")]
    sentences = []
    for label, message in (("Request body", operation.get("requestBody", {})), ("Response", next(iter(successes), {}))):
        if schema := message.get("content", {}).get("application/json", {}).get("schema"):
            sentences.append(f"{label}: {_schema_type(schema)}.")
    return " ".join(sentences)


def _schema_type(schema: dict[str, Any]) -> str:
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}](#{name.lower()})"
    if "anyOf" in schema or "oneOf" in schema:
        return " or ".join(dict.fromkeys(map(_schema_type, schema.get("anyOf") or schema["oneOf"])))
    if "enum" in schema or "const" in schema:
        return _choices(schema.get("enum") or [schema["const"]])
    if schema.get("type") == "array":
        items = _schema_type(schema["items"])
        return f"list of ({items})" if "anyOf" in schema["items"] else f"list of {items}"
    if "minimum" in schema and "maximum" in schema:
        return f"{schema['type']} from {schema['minimum']:.16g} to {schema['maximum']:.16g}"
    return str(schema.get("type", "any"))


# ---- metrics -----------------------------------------------------------------------------------------------------


def metrics_page() -> str:
    from prometheus_client.parser import text_string_to_metric_families

    from serve.metrics import queue_metrics

    exposed = queue_metrics(mock.MagicMock(), 0, (), {"record": 0}).decode()
    queue = [
        [f"`{family.name}`", family.type, _choices(family.samples[0].labels), family.documentation]
        for family in text_string_to_metric_families(exposed)
    ]
    heads = ["Metric", "Type", "Labels", "Meaning"]
    return page(
        "Metrics",
        "All metrics are in Prometheus' format. The [runbook](../runbook.md) sets up dashboards and alerts for them.",
        "## The endpoint's /metrics route",
        "This route needs no API key, so its metrics name no tenant or person.",
        table(heads, queue),
        "## The endpoint, through Ray's exporter",
        "Ray adds the prefix `ray_`, and the suffix `_total` to counters.",
        table(heads, _ray_metrics("ray.serve.metrics", "serve.metrics", "serve.replica.metrics")),
        "## Runs and batches, through Ray's exporter",
        table(heads, _ray_metrics("ray.util.metrics", "ray_jobs.monitoring.metrics")),
    )


def _ray_metrics(library: str, *modules: str) -> list[list[str]]:
    """Create the `...Metrics` classes of these modules, and return a row for each metric that they declare."""
    rows = []

    def recorder(kind: str) -> Any:
        def record(name: str, description: str = "", tag_keys: Sequence[str] = (), **_: Any) -> None:
            rows.append(
                [f"`ray_{name}{'_total' if kind == 'Counter' else ''}`", kind.lower(), _choices(tag_keys), description]
            )

        return record

    loaded = [import_module(name) for name in modules]
    with mock.patch.multiple(library, **{kind: recorder(kind) for kind in ("Counter", "Gauge", "Histogram")}):
        for module in loaded:
            for name, value in vars(module).items():
                if name.endswith("Metrics") and getattr(value, "__module__", "") == module.__name__:
                    value()
    return rows


# ---- GPU sizes and hours -----------------------------------------------------------------------------------------


def _gpu_recipes() -> list[recipes.Recipe]:
    """Return the shipped GPU recipes, cheapest first, with a model path under which no local folder is read."""
    shipped = [recipes.load(name) for name in recipes.shipped()]
    published = [
        recipe.with_overrides(
            {"backbone.path": f"hf://{published_sizes(recipe).model.published_as(recipe.backbone.path).repository}"}
        )
        for recipe in shipped
        if recipe.resources.worker_gpus
    ]
    return sorted(published, key=lambda recipe: plan.plan(recipe).total(1))


def _smallest_fit(recipe: recipes.Recipe) -> tuple[fitting.Fit, fitting.Fit]:
    fits = (
        fitting.fit_job_and_endpoint(recipe, published_sizes(recipe), gib, explicit=["backbone.storage_dtype"])
        for gib in GPU_SIZES
    )
    return next((job, endpoint) for job, endpoint in fits if job.fits and endpoint.fits)


def gpu_summary() -> str:
    rows = []
    for recipe in _gpu_recipes():
        if recipe.name != "hunyuan-paper":  # It reproduces the paper, and is too slow for a product.
            job, _ = _smallest_fit(recipe)
            rows.append([f"`{recipe.name}`", GPU_SIZES[job.gpu_gib], f"{plan.plan(recipe).hours_on(1, 20):,.0f}"])
    return table(["Recipe", "[One GPU with](docs/gpus.md)", "H100-hours for 20 people"], rows, left=2)


def gpu_details() -> str:
    rows = []
    for recipe in _gpu_recipes():
        job, endpoint = _smallest_fit(recipe)
        peaks = [f"{need.total:.1f}" for need in (*job.needs.values(), *endpoint.needs.values())]
        headroom = f"{job.headroom_gib:.1f} / {endpoint.headroom_gib:.1f}"
        settings = [_choices(key.rpartition(".")[2] for key in fit.chosen) or "none" for fit in (job, endpoint)]
        host = math.ceil(max(job.host_gib, endpoint.host_gib))
        rows.append([f"`{recipe.name}`", f"{job.gpu_gib:g} GiB", *settings, *peaks, headroom, host])
    heads = ["Recipe", "Usable", "Enabled for the job", "Enabled for the endpoint"]
    heads += ["Trainer", "Generator", "Motion scorer", "Prompt scorer", "Replica", "Headroom: job / endpoint"]
    return table([*heads, "Host memory"], rows, left=4)


def full_length() -> str:
    rows = []
    for recipe in _gpu_recipes():
        if frames := published_sizes(recipe).model.full_frames:
            rows.append([f"`{recipe.name}`", frames, *(_full_length_on(recipe, frames, gib) for gib in GPU_SIZES)])
    return table(["Recipe", "`max_frames`", *GPU_SIZES.values()], rows, left=1)


def _full_length_on(recipe: recipes.Recipe, frames: int, gpu_gib: float) -> str:
    size = published_sizes(recipe)
    usual = fitting.fit(recipe, size, gpu_gib, explicit=["backbone.storage_dtype"], replica=Replica())
    if not usual.fits:
        return "–"
    replica = Replica(max_frames=frames)
    if (longest := fitting.most_frames(usual.recipe, size, gpu_gib, replica)) < frames:
        return f"at most {longest} frames"
    return f"{fitting.require_fit(recipe, size, gpu_gib, replica=replica).peak_gib:.1f} GiB"


def hours() -> str:
    kinds = (plan.PERSON, plan.EVALUATION, plan.CLASS_WORD)
    rows = []
    for recipe in _gpu_recipes():
        planned = plan.plan(recipe)
        hours = [*(planned.hours(kind) for kind in kinds), planned.round_hours()]
        rows.append([f"`{recipe.name}`", *map(plan.format_hours, hours)])
    heads = ["Recipe", "One person", "That person's evaluation", "Base-model clips, once per class word"]
    return table([*heads, "A further HPO round"], rows, left=1)


def waiting_times() -> str:
    rows = []
    for recipe in _gpu_recipes():
        planned = plan.plan(recipe)
        hours = [planned.hours_to_first_adapter(preview=preview) for preview in (True, False)]
        videos = [f"{seconds.total:.3g} s" for seconds in planned.served_videos().values()]
        cells = [*(f"{plan.format_hours(value)} h" for value in hours), *[*videos, "–"][:2], recipe.passes("standard")]
        rows.append([f"`{recipe.name}`", *cells])
    heads = ["Recipe", "Preview", "Final adapter", "Standard video", "Fast video"]
    return table([*heads, "Transformer passes, standard"], rows, left=1)


def fast_video() -> str:
    (recipe,) = (recipe for recipe in _gpu_recipes() if recipe.name == "wan-480p")
    rows = []
    for gpus, compiled in ((1, False), (4, False), (4, True)):
        seconds = plan.plan(recipe.with_overrides({"backbone.compile": compiled})).served_videos(gpus)["fast"]
        parts = (seconds.text, seconds.transformer, seconds.decoding, seconds.rating, seconds.mp4, seconds.total)
        rows.append([gpus, str(compiled).lower(), *(f"{part:.1f}" for part in parts)])
    heads = ["`replica_gpus`", "`backbone.compile`", "Text", "Transformer", "Decoding", "Face rating", "MP4", "Total"]
    return table(heads, rows, left=2)


def thresholds() -> str:
    known = {f"`{name}`": row for name, row in recognisers.BY_FOLDER.items()} | {"Others": recognisers.Thresholds()}
    rows = [[name, row.verified or "–", row.photo, row.stranger, row.source] for name, row in known.items()]
    return table(["Recogniser", "Verified clip", "Odd photo and selfie", "Stranger", "Source"], rows)


def generated_files() -> dict[str, str]:
    """Return the up-to-date text of every file that is wholly or partly generated, by its path."""
    tables = {"gpu-summary": gpu_summary(), "gpu-details": gpu_details(), "hours": hours(), "fast-video": fast_video()}
    tables |= {"waiting-times": waiting_times(), "full-length": full_length(), "thresholds": thresholds()}
    (trial,) = (recipe for recipe in _gpu_recipes() if recipe.name == "wan-trial")
    tables["first-run-needs"] = first_run_needs.table(trial)
    tables |= result_tables.blocks()
    tables |= simulated_figures.blocks({recipe.name: recipe for recipe in _gpu_recipes()})
    files = {
        name: _GENERATED_TABLE.sub(lambda match: f"{match[1]}{tables[match[2]]}\n{match[3]}", (ROOT / name).read_text())
        for name in PAGES_WITH_TABLES
    }
    pages = {
        "cli": cli_page(),
        "recipe": recipe_page(),
        "server-settings": server_settings_page(),
        "http-api": http_page(),
        "metrics": metrics_page(),
    }
    return files | {f"docs/reference/{name}.md": text for name, text in pages.items()}


if __name__ == "__main__":
    for path, text in generated_files().items():
        (ROOT / path).write_text(text)
