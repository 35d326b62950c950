"""The import order: each top-level folder or file of a package may import only those listed before it."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

from tests.source_modules import MODULES, ROOT

ORDER = {
    "magicid": """
        version errors schema utils storage _faults video_models recipe recipes models runs rewards method clips
        world training people adapters evaluation videos compat moved operations laboratory
    """,
    "ray_jobs": """
        runtime people clips steps.short_tasks monitoring training scheduling job steps method scheduling.evaluations
        scheduling.wave_loop customize variants pilot evaluate video_pool generate check submitting submit
    """,
    "serve": """
        tables foreign_tables postgres database schema logs slow_work clips records middleware settings served_run
        video_trace admin endpoint_check catalog enrolment run_people deletion backup run_migration moderation previews
        page name_lookup webhooks readiness metrics api parts nodes replica dispatcher app local_access local
        review migrations
    """,
}
"""Each package's components, lowest layer first. `serve` may import `ray_jobs`, and both import `magicid`.

A dotted name gives one module another place than the rest of its folder.
"""

ENTRY_POINTS = ["magicid.api", "magicid.cli"]
"""These start the job and the endpoint, so they are above all three packages."""

PARTS = [*(f"{package}.{part}" for package, parts in ORDER.items() for part in parts.split()), *ENTRY_POINTS]
IMPORT_FUNCTIONS = {"import_module", "__import__", "preload"}


@cache
def nodes_of(file: Path) -> list[ast.AST]:
    return list(ast.walk(ast.parse(file.read_text())))


@pytest.fixture(scope="module", autouse=True)
def release_syntax_trees():
    """The whole project's trees would slow every later garbage collection in this worker."""
    yield
    nodes_of.cache_clear()


@cache
def imported(file: Path) -> set[str]:
    """Return everything that a file imports, also inside functions, for type checking and by name."""
    names = imported_by_name(file)
    for node in nodes_of(file):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.level == 0:
            names |= {f"{node.module}.{alias.name}" for alias in node.names}
    return names


def imported_by_name(file: Path) -> set[str]:
    """Return the project's modules that a file may pass to one of `IMPORT_FUNCTIONS`.

    The name often comes from a table, so every string in such a file counts if it is the name of a module.
    """
    nodes = nodes_of(file)
    functions = [node.func for node in nodes if isinstance(node, ast.Call)]
    called = {function.id for function in functions if isinstance(function, ast.Name)}
    called |= {function.attr for function in functions if isinstance(function, ast.Attribute)}
    if not called & IMPORT_FUNCTIONS:
        return set()
    return {node.value for node in nodes if isinstance(node, ast.Constant) and node.value in MODULES}


def part_of(name: str) -> str:
    """Return the component to which a dotted name belongs."""
    module = ".".join(name.split(".")[:3])
    return module if module in PARTS else ".".join(name.split(".")[:2])


def parts_of(file: Path) -> set[str]:
    """Return the top-level components that a file imports."""
    return {part_of(name) for name in imported(file)} & {*PARTS}


@pytest.mark.parametrize("package", ORDER)
def test_each_component_imports_only_earlier_ones(package: str) -> None:
    wrong = []
    for file in sorted((ROOT / package).rglob("*.py")):
        part = part_of(".".join(file.relative_to(ROOT).with_suffix("").parts))
        if part != f"{package}.__init__":
            later = PARTS[PARTS.index(part) + 1 :]
            wrong += [f"{file.relative_to(ROOT)} imports {name}" for name in sorted(parts_of(file) & {*later})]
    assert wrong == []


def test_the_library_has_few_top_level_parts() -> None:
    packages = [file.parent.name for file in ROOT.glob("magicid/*/__init__.py")]
    modules = [file.stem for file in ROOT.glob("magicid/*.py") if file.stem != "__init__"]
    assert len(packages) <= 20
    assert len(modules) <= 6
    assert [name for name in packages if name.startswith("_")] == []
    assert [name for name in packages if not any((ROOT / "tests" / name).rglob("test_*.py"))] == []
    assert "." not in ORDER["magicid"]  # Only whole packages are ordered.


def test_the_import_hook_imports_only_its_tables() -> None:
    """A module that is loaded before the hook is installed would not get its old names."""
    for module in ("magicid.moved", "magicid.compat", "magicid.compat._old_names"):
        own = [name for name in imported(MODULES[module]) if name.partition(".")[0] in ORDER]
        assert [name for name in own if not name.startswith("magicid.compat._old_names.")] == []


def test_there_are_no_import_cycles() -> None:
    needs = {
        module: {name if name in MODULES else name.rpartition(".")[0] for name in imported(file)}
        & MODULES.keys() - {module}
        for module, file in MODULES.items()
    }
    TopologicalSorter(needs).prepare()  # raises CycleError, which names them


@pytest.mark.parametrize(
    ("source", "is_import"),
    [
        ('import_module("ray_jobs.submit").submit_run()', True),
        ('PROGRAMS = {"submit": "ray_jobs.submit"}\nimportlib.import_module(PROGRAMS[name])', True),
        ('preload("ray_jobs.submit")', True),
        ('subprocess.run(["python", "-m", "ray_jobs.submit"])', False),
    ],
)
def test_imports_by_name_are_seen(source: str, is_import: bool, tmp_path: Path) -> None:
    (tmp_path / "module.py").write_text(source)
    assert parts_of(tmp_path / "module.py") == ({"ray_jobs.submit"} if is_import else set())


def test_only_the_permission_module_decides_whether_a_person_may_be_used() -> None:
    """Other code neither reads tombstones nor consent files. Deletion keeps its own notes in tombstones."""
    permission = (
        "magicid/people/privacy/permission.py",
        "magicid/people/privacy/consent.py",
        "magicid/people/privacy/consent_log.py",
    )
    permission += ("magicid/people/privacy/blocks.py", "magicid/people/privacy/_linked_denials.py")
    permission += ("magicid/people/privacy/_event_conflicts.py",)
    deletion = ("magicid/runs/", "magicid/operations/deletion/", "magicid/people/privacy/same_photos.py")
    deletion += ("serve/backup/denials.py", "serve/backup/deleted_people_archive.py")  # They copy the tombstones.
    allowed = {
        **dict.fromkeys(("magicid.runs.tombstones", "magicid.runs._tombstone_files"), (*permission, *deletion)),
        **dict.fromkeys(("magicid.people.privacy.consent_log", "magicid.people.privacy._event_files"), permission),
    }
    wrong = []
    for file in MODULES.values():
        name = file.relative_to(ROOT).as_posix()
        for module, users in allowed.items():
            if not name.startswith(users) and any(f"{each}.".startswith(f"{module}.") for each in imported(file)):
                wrong.append(f"{name} imports {module}")
        if not name.startswith(allowed["magicid.runs.tombstones"]):  # sweep exports these names too
            nodes = nodes_of(file)
            used = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
            used |= {node.name for node in nodes if isinstance(node, ast.alias)}
            wrong += [f"{name} uses {each}" for each in used & {"erased", "TOMBSTONES"}]
    assert wrong == []


def deletion_internals_in(file: Path) -> set[str]:
    """Return the deletion stores and steps that a file imports, or reaches through another object."""
    tables = ("take_downs", "deferred_take_downs", "deletion_requests", "removals")
    modules = ["serve.records.deletion", "magicid.operations.deletion", "magicid.runs.deletions"]
    modules += ["magicid.runs._deletion_notes"]
    modules += [f"serve.tables.{table}" for table in tables]
    modules += [module for module in MODULES if module.startswith("serve.deletion.")]
    found = {name for name in imported(file) for module in modules if f"{name}.".startswith(f"{module}.")}
    found -= {name for name in found if name.startswith(("serve.deletion.service", "serve.records.deletion.sender"))}
    attributes = {*tables, "discard_videos_of", "forget", "mark_deleted"}
    used = {ast.unparse(node) for node in nodes_of(file) if isinstance(node, ast.Attribute) and node.attr in attributes}
    return found | {name for name in used if not name.endswith("queues.removals")}  # That is a queue of slow work.


def test_routes_and_the_dispatcher_delete_only_through_the_service() -> None:
    files = [*(ROOT / "serve/api").rglob("*.py"), ROOT / "serve/dispatcher.py"]
    assert [f"{file.relative_to(ROOT)} uses {name}" for file in files for name in deletion_internals_in(file)] == []


def test_a_restore_uses_no_single_step_of_a_deletion() -> None:
    """It may use the stores, because it copies their rows."""
    steps = ("serve.deletion.", "magicid.operations.deletion.", "serve.records.deletion.cascade")
    used = {name for file in (ROOT / "serve/backup").rglob("*.py") for name in deletion_internals_in(file)}
    assert {name for name in used if name.startswith(steps) and not name.startswith("serve.deletion.restore")} == set()


@pytest.mark.parametrize(
    ("source", "is_internal"),
    [
        ("call.jobs.take_downs.find()", True),
        ("store = call.jobs.removals", True),
        ("from serve.records.deletion import record", True),
        ("from serve.deletion.media import Item", True),
        ("from serve.tables import deletion_requests", True),
        ("from serve.deletion.service import Deleter", False),
    ],
)
def test_uses_of_deletion_internals_are_seen(source: str, is_internal: bool, tmp_path: Path) -> None:
    (tmp_path / "module.py").write_text(source)
    assert bool(deletion_internals_in(tmp_path / "module.py")) == is_internal


def test_the_library_imports_neither_ray_nor_a_web_framework() -> None:
    frameworks = {"ray", "fastapi", "starlette", "flask"}
    found = []
    for file in (ROOT / "magicid").rglob("*.py"):
        for node in nodes_of(file):
            names = [alias.name for alias in node.names] if isinstance(node, ast.Import) else []
            if isinstance(node, ast.ImportFrom) and node.level == 0:
                names = [node.module or ""]
            found += [f"{file.relative_to(ROOT)}: {name}" for name in names if name.split(".")[0] in frameworks]
    assert found == []


def test_a_recipe_is_read_without_model_code() -> None:
    script = (
        "import sys; from magicid import recipe, schema; from magicid.runs import directory;"
        "[recipe.load(n) for n in recipe.shipped()];"
        "heavy = {'torch', 'ray', 'diffusers', 'insightface'} & set(sys.modules); assert not heavy, heavy"
    )
    subprocess.run([sys.executable, "-c", script], check=True, cwd=ROOT)


def test_no_test_module_is_imported() -> None:
    """Shared builders and fixtures belong in a module whose name says what they are."""
    files = [file for folder in ("tests", "benchmarks") for file in (ROOT / folder).rglob("*.py")]
    test_modules = {file.stem for file in files if file.name.startswith("test_")}
    # Parsing all files would take seconds, and a file can only import a module that it names.
    candidates = [file for file in files if test_modules.intersection(re.findall(r"test_\w*", file.read_text()))]
    importers = [
        file for file in candidates if any(test_modules.intersection(name.split(".")) for name in imported(file))
    ]
    assert importers == []
    # A script for a subprocess is a string, so its imports are not in the syntax tree.
    import_line = re.compile(r"^\s*(?:from|import) tests[\w.]*(?:\.| import )test_", re.M)
    assert [file for file in files if import_line.search(file.read_text())] == []


def test_a_jobs_threads_inherit_its_claim() -> None:
    """A plain pool's threads would write, and start workers, without the claim. `ThreadPool` passes it on."""
    only_reading = {"ray_jobs.customize", "ray_jobs.clips.passes", "ray_jobs.scheduling.row_sources"}
    others = {"ray_jobs.clips.overlap", "ray_jobs.submitting.job_server"}  # They copy the context, or run no job.
    in_a_job = [module for module in MODULES if module.startswith(("ray_jobs.", "magicid.training."))]
    with_plain_pool = {name for name in in_a_job if "concurrent.futures.ThreadPoolExecutor" in imported(MODULES[name])}
    assert with_plain_pool <= only_reading | others
