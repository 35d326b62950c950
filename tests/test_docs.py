"""The manual's links resolve, its commands exist, and its reference matches the code."""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from typing import Any

import pytest
import typer
from ray.scripts.scripts import cli as ray
from typer.testing import CliRunner

import magicid.cli
import ray_jobs.customize
import ray_jobs.generate
import ray_jobs.pilot
import ray_jobs.submit
import serve.admin
import serve.local
import serve.review
from docs.generators import generate, settings_reference
from magicid import moved, recipe
from magicid.runs.layout import RUN_FILES
from serve.api.errors import ERROR_CODES
from serve.records.deletion import personal_data

ROOT = Path(__file__).parent.parent
FILES = (
    *ROOT.glob("*.md"),
    ROOT / "benchmarks/README.md",
    ROOT / "magicid/world/README.md",
    *ROOT.glob("docs/**/*.md"),
)
PAGES = {file.relative_to(ROOT).as_posix(): file.read_text() for file in sorted(FILES)}
EXAMPLES = {f"examples/{file.name}": file.read_text() for file in sorted(ROOT.glob("examples/*.*"))}
SOURCE_FOLDERS = ("magicid", "ray_jobs", "serve", "tests", "benchmarks", "docs", "examples", "cluster")
FENCED_BLOCK = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.M | re.S)
PROGRAMS = {  # Longer names come first: `magicid` passes the arguments of these commands on without parsing them.
    "magicid run": typer.main.get_command(ray_jobs.customize.app),
    "magicid pilot": typer.main.get_command(ray_jobs.pilot.app),
    "magicid batch": typer.main.get_command(ray_jobs.generate.app),
    "magicid submit pilot": typer.main.get_command(ray_jobs.pilot.app),
    "magicid submit batch": typer.main.get_command(ray_jobs.generate.app),
    "magicid submit": typer.main.get_command(ray_jobs.submit.app),
    "magicid serve": typer.main.get_command(serve.local.app),
    "magicid review": typer.main.get_command(serve.review.app),
    "magicid admin": typer.main.get_command(serve.admin.app),
    "magicid": typer.main.get_command(magicid.cli.app),
    "python -m ray_jobs.customize": typer.main.get_command(ray_jobs.customize.app),
    "python -m ray_jobs.pilot": typer.main.get_command(ray_jobs.pilot.app),
    "python -m ray_jobs.generate": typer.main.get_command(ray_jobs.generate.app),
    "python -m serve.admin": typer.main.get_command(serve.admin.app),
    "ray": ray,
}


def anchors(page: str) -> set[str]:
    """Return the anchors that GitHub gives the headings."""
    headings = re.findall(r"^#+ (.+)$", FENCED_BLOCK.sub("", page), re.M)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def links(name: str) -> list[tuple[Path, str]]:
    """Return the file and the anchor of each relative link on a page."""
    text = re.sub(r"`[^`\n]+`", "", FENCED_BLOCK.sub("", PAGES[name]))
    targets = re.findall(r"\]\(([^)\s]+)\)", text) + re.findall(r'src="([^"]+)"', text)
    parts = (target.partition("#") for target in targets if "://" not in target)
    return [(((ROOT / name).parent / path).resolve() if path else ROOT / name, anchor) for path, _, anchor in parts]


@pytest.mark.parametrize("name", PAGES)
def test_every_link_resolves(name: str) -> None:
    broken = [
        f"{file.name}#{anchor}"
        for file, anchor in links(name)
        if not file.exists() or (anchor and anchor not in anchors(file.read_text()))
    ]
    assert broken == []


def test_the_manual_lists_every_page() -> None:
    """The table of pages is also the site's navigation."""
    listed = {file for file, _ in links("docs/README.md")}
    assert {name for name in PAGES if (ROOT / name).resolve() not in listed} == {"README.md", "docs/README.md"}


@pytest.mark.parametrize("name", PAGES)
def test_code_blocks_are_fenced(name: str) -> None:
    """An indented block would hide its commands from the tests."""
    assert re.findall(r"\n\n    (?:magicid|ray|make|python|kubectl|curl) .*", FENCED_BLOCK.sub("", PAGES[name])) == []


def documented(program: str) -> list[str]:
    """Return a program's commands in shell blocks and code spans, without redirections, pipes and comments."""
    found = []
    for page in PAGES.values():
        for language, block in FENCED_BLOCK.findall(page):
            lines = block.replace("\\\n", " ").splitlines() if language == "bash" else ()
            found += [
                match[1] for line in lines for match in re.finditer(rf"(?:^ *|-- |&& )(?=({program} [a-z-].*))", line)
            ]
        found += re.findall(rf"`({program} [a-z-][^`]*)`", FENCED_BLOCK.sub("", page))
    return sorted({" ".join(re.split(r"\s[>&|#]", command)[0].rstrip(" .").split()) for command in found})


COMMANDS = sorted({command for program in PROGRAMS for command in documented(program)})


def test_the_commands_are_found() -> None:
    assert len(COMMANDS) > 60
    assert any(command.startswith("python -m ray_jobs.customize --recipe") for command in COMMANDS)


@pytest.mark.parametrize("line", COMMANDS)
def test_every_command_exists(line: str) -> None:
    program = next(name for name in PROGRAMS if f"{line} ".startswith(f"{name} "))
    command: Any = PROGRAMS[program]
    name = program
    words = shlex.split(line.removeprefix(program).replace("[", "").replace("]", ""))
    while hasattr(command, "commands") and words and not words[0].startswith("-"):
        if words[0] not in command.commands:
            words = ["list", *words]  # the default subcommand of `magicid models` and `magicid identities`
        name, *words = words
        assert name in command.commands, line
        command = command.commands[name]
    if hasattr(command, "commands") and "list" in command.commands:
        command = command.commands["list"]
    known = {
        "--help",
        *(option for parameter in command.params for option in parameter.opts + parameter.secondary_opts),
    }
    for word in words[: words.index("--")] if "--" in words else words:
        option = word.partition("=")[0]
        if option.startswith("--") and option not in known:
            assert option.removeprefix("--") in recipe.known_keys(), f"{option} in {line}"


@pytest.mark.parametrize("line", documented("make"))
def test_every_make_target_exists(line: str) -> None:
    assert line.split()[1] in re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.M)


def test_the_generated_pages_are_up_to_date() -> None:
    stale = [name for name, text in generate.generated_files().items() if (ROOT / name).read_text() != text]
    assert stale == [], "run `make docs`"


@pytest.mark.parametrize("name", ["cli", "server-settings", "http-api", "metrics"])
def test_every_row_of_the_reference_has_a_description(name: str) -> None:
    assert re.findall(r"^\| (.*) \|  \|$", PAGES[f"docs/reference/{name}.md"], re.M) == []


def test_the_recipe_reference_describes_every_key_beside_its_shipped_values() -> None:
    page = PAGES["docs/reference/recipe.md"]
    pool = rf"(?<=^resources\.)({'|'.join(settings_reference.POOLS)})\b"
    keys = {re.sub(pool, "POOL", key) for key in recipe.known_keys() if "." in key}
    assert [key for key in keys if f"\n| `{key}" not in page] == []
    assert set(settings_reference.COMMON_KEYS) <= keys
    assert not re.search(r"\| Values:|\|  \|$", page, re.M), "a key has no description"
    wan, demo = (recipe.load(name).sft.steps for name in ("wan-480p", "demo"))
    assert f"| `sft.steps` | `1000` | `{wan}` | `{demo}` |" in page


def section(page: str, heading: str) -> str:
    return PAGES[f"docs/reference/{page}.md"].partition(f"# {heading}\n")[2].partition("\n##")[0]


def test_each_route_and_object_describes_its_own_parameters_and_fields() -> None:
    assert "\n- `idempotency-key` (header; " in section("http-api", "POST /v1/videos")
    assert "\n- `video_id` (path; " in section("http-api", "GET /v1/videos/{video_id}")
    extension = section("http-api", "ExtendVideo")
    assert "\n| `prompt` | string | A description of the video." in extension
    assert "\n| `video` |" in extension
    assert "\n| `input_reference` |" not in extension


def test_the_reference_lists_every_error_code() -> None:
    page = PAGES["docs/reference/http-api.md"].partition("## Error codes")[2].partition("## Objects")[0]
    assert [code for code in ERROR_CODES if f"| `{code}` |" not in page] == []


def test_each_option_is_described_beside_its_command() -> None:
    usages = re.findall(r"^#+ (magicid .*)\n(?:(?!#).*\n)*?Arguments: `(.*)`", PAGES["docs/reference/cli.md"], re.M)
    assert "[--max-open VALUE]" in dict(usages)["magicid admin add"]
    for command, usage in usages:
        names = [word.strip("[]") for word in usage.replace(" VALUE", "").split()]
        assert re.findall(r"^- `(.+?)`", section("cli", command), re.M) == names, command


def test_every_page_that_the_source_names_exists() -> None:
    folders = ("magicid", "ray_jobs", "serve", "cluster", "examples", "benchmarks")
    files = [file for name in folders for file in (ROOT / name).rglob("*") if file.suffix in (".py", ".toml", ".yaml")]
    named = {name for file in files for name in re.findall(r"(?<![\w/])docs/[\w/-]+\.\w+", file.read_text())}
    assert "docs/runbook.md" in named
    assert [name for name in named if not (ROOT / name).exists()] == []


def old_module_paths(text: str) -> list[str]:
    """Return the moved modules that a text names by their old import path or file path."""
    names = [name.replace("/", ".") for name in re.findall(r"(?<![\w.])magicid(?:[./]\w+)+", text)]
    for package, members in re.findall(r"from (magicid[\w.]*) import (\([^)]*\)|[\w, ]+)", text):
        names += [f"{package}.{member}" for member in re.findall(r"\w+", members)]
    return [name for name in names if moved.place(name)]


def test_old_module_paths_are_recognised() -> None:
    text = "`magicid.planning.plan`, `magicid/backbones/` and `from magicid.people import consent, manifests`"
    assert old_module_paths(text) == ["magicid.planning.plan", "magicid.backbones", "magicid.people.consent"]


def test_no_page_or_example_uses_an_old_module_path() -> None:
    assert [(name, path) for name, text in (PAGES | EXAMPLES).items() for path in old_module_paths(text)] == []


def test_every_source_file_that_a_page_or_example_names_exists() -> None:
    """A Python file may be named by the end of its path, such as `losses/registry.py`."""
    sources = [file.as_posix() for folder in SOURCE_FOLDERS for file in (ROOT / folder).rglob("*.py")]
    sources.append("/my_rewards.py")  # The reader of docs/extending.md writes this file.
    missing = []
    for name, text in (PAGES | EXAMPLES).items():
        for path in re.findall(r"\w[\w/]*\.py\b", text):
            if not any(source.endswith(f"/{path}") for source in sources):
                missing.append((name, path))
        for path in re.findall(r"`((?:magicid|ray_jobs|serve|tests|cluster)/[\w./-]*)`", text):
            if not (ROOT / path).exists():
                missing.append((name, path))
    assert missing == []


def test_the_map_of_the_code_lists_every_package() -> None:
    section = PAGES["docs/development.md"].partition("## Where the code is")[2]
    first_cells = " ".join(re.findall(r"^\| (.+?) \|", section, re.M))
    packages = {file.parent.name for file in ROOT.glob("magicid/*/__init__.py")}
    assert set(re.findall(r"`(\w+)/`", first_cells)) == packages


def test_only_the_changelog_and_the_upgrade_notes_name_earlier_releases() -> None:
    _, *earlier = re.findall(r"^## (\d[\d.]+)", PAGES["CHANGELOG.md"], re.M)
    release = re.compile(rf"(?<![\d.])({'|'.join(map(re.escape, earlier))})(?!\d)")
    pages = {name for name, page in PAGES.items() if release.search(page.replace("[Upgrading from 0.1.0]", ""))}
    older_notes = {"docs/reference/older-upgrades.md", "docs/reference/upgrading-from-0.1.md"}
    assert pages == {"CHANGELOG.md", "docs/upgrading.md", *older_notes}


@pytest.mark.parametrize("name", ["wan22-5b", "wan-480p", "wan-480p-fast", "wan22-480p"])
def test_a_few_dropped_pairs_are_no_warning_sign_of_a_training(name: str) -> None:
    rows = re.findall(r"^\| Pairs \| (.*)", PAGES["docs/troubleshooting.md"], re.M)
    assert re.findall(r"\b\d+\b(?!%)", "".join(rows)) == [], "a count suits only one recipe's number of clips"
    warning_percent = int(re.fullmatch(r"Pairs with still copies.*\| Below (\d+)%:.*", rows[0])[1])
    settings = recipe.load(name)
    clips = settings.repository.trained_clips
    most_pairs = min(clips, settings.selection.dynamic_pairs // 2)
    assert (most_pairs - 2) / clips > warning_percent / 100


def test_the_list_of_ports_has_rays_defaults_and_every_port_of_the_chart() -> None:
    defaults = {option.name: option.default for option in ray.commands["start"].params}
    options = ("min_worker_port", "max_worker_port", "dashboard_port", "dashboard_agent_listen_port")
    ports = {str(defaults[option]) for option in options}
    for program in ("magicid serve", "magicid review"):
        ports |= {str(option.default) for option in PROGRAMS[program].params if option.name == "port"}
    for template in ("_ray.tpl", "network.yaml"):
        text = (ROOT / "cluster/helm/magicid/templates" / template).read_text()
        ports |= set(re.findall(r"[pP]ort: (\d+)", text))
    assert {"6379", "8001"} < ports <= set(re.findall(r"\d+", PAGES["docs/ports.md"]))


def test_every_shipped_recipe_is_listed_with_its_clip_size() -> None:
    listed = dict(re.findall(r"^\| `(\S+)` \|.*\| (\d+ frames of \w+) \|", PAGES["docs/recipes.md"], re.M))
    clips = {name: recipe.load(name).sampling for name in recipe.shipped()}
    assert listed == {name: f"{clip.frames} frames of {clip.width}x{clip.height}" for name, clip in clips.items()}


def test_every_environment_variable_of_magicid_is_documented() -> None:
    sources = [file for package in ("magicid", "ray_jobs", "serve") for file in (ROOT / package).rglob("*.py")]
    read = {name for file in sources for name in re.findall(r'"(MAGICID_[A-Z_]+)"', file.read_text())}
    assert read == set(re.findall(r"`(MAGICID_[A-Z_]+)`", PAGES["docs/reference/environment.md"]))


def test_every_folder_of_a_run_is_documented() -> None:
    page = PAGES["docs/reference/run-directory.md"]
    assert [kind.top for kind in RUN_FILES if not kind.top.startswith(".") and f"`{kind.top}" not in page] == []


def test_the_effect_of_a_deletion_is_documented_for_every_table_with_personal_data() -> None:
    first_cells = re.findall(r"^\| (.+?) \|", section("run-directory", "The endpoint's database"), re.M)
    documented_tables = set(re.findall(r"`(\w+)`", " ".join(first_cells)))
    tables_with_personal_data = {
        name for name, table_people in personal_data.TABLES.items() if table_people is not personal_data.NO_PEOPLE
    }
    assert documented_tables == tables_with_personal_data


def test_no_two_metrics_share_a_name() -> None:
    """A job and an endpoint on one cluster share Ray's exporter, which has one type and description per name."""
    names = re.findall(r"^\| `(\w+)`", PAGES["docs/reference/metrics.md"], re.M)
    assert {"ray_magicid_batch_rows", "ray_magicid_batch_job_rows"} <= set(names)
    assert [name for name in names if names.count(name) > 1] == []


SIZING_EXAMPLES = [line for line in COMMANDS if line.startswith("magicid check ") and "--gpu-gib" in line]


@pytest.mark.parametrize("line", SIZING_EXAMPLES)
def test_magicid_check_accepts_the_size_in_every_example(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The only errors may be the models that this machine has not downloaded."""
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setenv("COLUMNS", "1000")
    arguments = shlex.split(re.sub(r" --out \S+", "", line))[1:]
    if "--cpus" not in arguments:
        arguments += ["--cpus", "64"]
    output = CliRunner().invoke(magicid.cli.app, arguments).output
    errors = [row for row in output.splitlines() if row.strip().startswith("error")]
    assert "GiB" in output
    assert [row for row in errors if "no model folder" not in row] == []
