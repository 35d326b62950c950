"""Lists the public interface as lines of text. An addition adds lines, and an incompatible change removes one."""

from __future__ import annotations

import inspect
import json
import pkgutil
import re
from importlib import import_module
from pathlib import Path
from unittest import mock

import typer
from typer.testing import CliRunner

from docs.generators.metrics_reference import metrics_page
from magicid import cli, moved, recipe
from magicid.cli.exit_codes import EXIT_CODES
from magicid.cli.programs import PROGRAMS
from magicid.evaluation._test_clips import FINDING_CODES
from magicid.evaluation.verdict import PROBLEM_STATES
from magicid.people.lists.columns import COLUMNS
from ray_jobs import submit
from serve import local
from serve.api import create_api
from serve.api.errors import ERROR_CODES
from serve.api.people.verdicts import VerdictHint
from serve.schema import VIDEO_ERRORS
from serve.settings import ServeSettings

ROOT = Path(__file__).parents[2]
REFERENCE = ROOT / "docs/reference"
LIMITS = ("minimum", "exclusiveMinimum", "maximum", "exclusiveMaximum", "maxLength", "maxItems")


def current() -> set[str]:
    """Return every line of the interface that the code has now."""
    return {
        *_documented_python(),
        *_aliases(),
        *_commands(),
        *_routes(),
        *model_entries("recipe", recipe.Recipe),
        *model_entries("setting", ServeSettings),
        *(f"shipped-recipe {name} {recipe.load(name).backbone.kind}" for name in recipe.shipped()),
        *(f"manifest-column {name}" for name in COLUMNS),
        *(f"exit-code {code}" for code in EXIT_CODES),
        *(f"http-error {code} {status}" for code, (status, _) in ERROR_CODES.items()),
        *(f"video-error {code}" for code in VIDEO_ERRORS),
        *_enrolment_codes(),
        *(f"verdict-problem {code} {state.code}" for code, state in PROBLEM_STATES.items()),
        *(f"verdict-hint {code}" for code in re.findall(r"`(\w+)`", VerdictHint.model_fields["code"].description)),
        *(f"clip-finding {code}" for code in FINDING_CODES),
        *_metrics(),
    }


def _enrolment_codes():
    """Yield the documented codes of photos and trainings that the source still has. No one table defines them."""
    source = "".join(file.read_text() for package in ("magicid", "serve") for file in (ROOT / package).rglob("*.py"))
    cells = re.findall(r"^\| (`.+?) \|.*\n(?!\|-)", (REFERENCE / "enrolment.md").read_text(), re.M)  # no headings
    yield from (f"enrolment-code {code}" for code in re.findall(r"`(\w+)`", " ".join(cells)) if f'"{code}"' in source)


def _metrics():
    """Yield each Prometheus metric with its type, and each of its labels."""
    for name, kind, labels in re.findall(r"^\| `(\w+)` \| (\w+) \|(.*?)\|", metrics_page(), re.M):
        yield f"metric {name} {kind}"
        yield from (f"metric {name} label {label}" for label in re.findall(r"`(\w+)`", labels))


def _documented_python():
    pages = "\n".join(page.read_text() for page in REFERENCE.glob("*.md"))
    for kind, path, options in re.findall(r"^\.\. auto(\w+):: ([\w.]+).*((?:\n +:.*)*)", pages, re.M):
        target = pkgutil.resolve_name(path)
        if kind != "module":
            yield from python_entries(f"python {path}", target)
            continue
        listed = {key: re.findall(r"\w+", names) for key, names in re.findall(r":([\w-]+):(.*)", options)}
        defined = [name for name, value in vars(target).items() if getattr(value, "__module__", "") == path]
        for name in listed.get("members") or getattr(target, "__all__", defined):
            if not name.startswith("_") and name not in listed.get("exclude-members", ()):
                yield from python_entries(f"python {path}.{name}", getattr(target, name))


def python_entries(name, value):
    """Yield the lines of a function with its parameters, or of a class with its bases and its own public members."""
    if inspect.isclass(value):
        yield from (f"{name} is {base.__name__}" for base in value.__mro__[1:-1])
        for member in {*vars(value), *inspect.get_annotations(value)}:
            if member == "__init__" or not member.startswith("_"):
                yield from python_entries(f"{name}.{member}", getattr(value, member, None))
        yield _requiring(name, getattr(value, "__abstractmethods__", ()))
    elif inspect.isfunction(value) or inspect.ismethod(value):
        parameters = [each for each in inspect.signature(value).parameters.values() if each.name != "self"]
        for index, each in enumerate(parameters):
            default = "" if each.default is each.empty else f"={getattr(each.default, '__name__', each.default)!r}"
            yield f"{name}({each.name}{default})" + ("" if each.kind >= each.KEYWORD_ONLY else f" at {index}")
        yield _requiring(name, [each.name for each in parameters if each.default is each.empty])
    else:
        yield name


def _requiring(name, required):
    """Return one line with everything that a caller must give, so that a new requirement removes a line."""
    return f"{name} requires {' '.join(sorted(required))}" if required else name


def _aliases():
    yield from (f"alias {module}:" for module in moved.PLACES)
    yield from (f"alias {module}:{name}" for module, names in moved.ALIASES.items() for name in names)
    for package, modules in moved.NAMES.items():
        yield from (f"alias {package}:{name}" for names in modules.values() for name in names.split())


def _commands():
    yield from command_entries("command magicid", typer.main.get_command(cli.app))
    yield from command_entries("command magicid submit", typer.main.get_command(submit.other_jobs))
    for flag in ("-h", "--help"):
        if CliRunner().invoke(local.app, [flag]).exit_code == 0:
            yield f"command serve.local {flag}"
    for module in {"ray_jobs.evaluate", *(module for module, _ in PROGRAMS.values())}:
        yield from command_entries(f"command {module}", typer.main.get_command(import_module(module).app))


def command_entries(name, command):
    """Yield the lines of a command, its arguments, its options and its subcommands."""
    arguments = [each for each in command.params if each.param_type_name == "argument"]
    for each in command.params:
        flags = [f"{each.name} at {arguments.index(each)}"] if each in arguments else each.opts + each.secondary_opts
        yield from (f"{name} {flag}" for flag in flags)
        yield from (f"{name} {flags[0]}: {choice}" for choice in each.type_descriptor.choices or ())
        if each.default:
            yield f"{name} {flags[0]} default {each.default}"
    yield _requiring(name, [each.opts[0] for each in command.params if each.required])
    for child_name, child in getattr(command, "commands", {}).items():
        yield from command_entries(f"{name} {child_name}", child)


def _routes():
    with mock.patch("serve.api.Context"):  # the OpenAPI document needs no database or model
        document = create_api(ServeSettings(), mock.Mock()).openapi()
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            name = f"route {path} {method.upper()}"
            parameters = operation.get("parameters", ())
            yield _requiring(name, [each["name"] for each in parameters if each.get("required")])
            yield f"{name} is {operation['operationId']}"
            for each in parameters:
                yield from _schema_entries(f"{name} {each['in']} {each['name']}", each["schema"])
            successes = {status: body for status, body in operation["responses"].items() if status.startswith("2")}
            for label, body in {"body": operation.get("requestBody", {}), **successes}.items():
                for media_type, content in body.get("content", {}).items():
                    yield from _schema_entries(f"{name} {label} {media_type}", content.get("schema", {}))
    schemas = document["components"]["schemas"]
    bodies = [operation.get("requestBody") for path in document["paths"].values() for operation in path.values()]
    inputs = set(_referenced(bodies, schemas))
    for name, schema in schemas.items():
        yield from _schema_entries(f"object {name}", schema, is_input=name in inputs)


def _referenced(part, schemas):
    for name in re.findall(r'"#/components/schemas/(.+?)"', json.dumps(part)):
        yield name
        yield from _referenced(schemas[name], schemas)


def model_entries(kind, model):
    """Yield the lines of a pydantic model's keys, and of the models inside it."""
    schema = model.model_json_schema()
    for name, part in {model.__name__: schema, **schema.get("$defs", {})}.items():
        yield from _schema_entries(f"{kind} {name}", part)


def _schema_entries(name, schema, is_input=True):
    for part in schema.get("anyOf") or schema.get("oneOf") or [schema]:
        if "properties" in part:
            yield _requiring(name, part.get("required", ()) if is_input else ())
            for key, field in part["properties"].items():
                yield from _schema_entries(f"{name}.{key}", field, is_input)
        elif "enum" in part or "const" in part:
            yield from (f"{name}: {json.dumps(value)}" for value in part.get("enum") or [part["const"]])
        else:
            kind = part.get("$ref", "").rpartition("/")[2] or part.get("type", "any")
            yield f"{name}: {kind}" + "".join(f", {limit} {part[limit]}" for limit in LIMITS if limit in part)
            if "items" in part:
                yield from _schema_entries(f"{name}[]", part["items"], is_input)
