"""Modules that moved and names that changed can still be imported as before.

`PLACES` lists the moved modules, `NAMES` the modules that became packages, and `ALIASES` the renamed objects.
"""

from __future__ import annotations

import importlib
import pickle
import pkgutil
import runpy
import subprocess
import sys

import pytest
from ray import cloudpickle

from magicid.compat._old_names import ALIASES, NAMES, OLD_SIGNATURES, PLACES
from tests.interface import snapshot


def test_every_alias_in_the_snapshot_still_resolves() -> None:
    """The other tests read the tables of old names, so they cannot notice a deleted entry."""
    aliases = [line.removeprefix("alias ") for line in snapshot.read() if line.startswith("alias ")]
    assert "magicid.storage:told" in aliases
    for alias in aliases:
        pkgutil.resolve_name(alias)


@pytest.mark.parametrize("earlier", PLACES)
def test_an_old_path_imports_the_same_module(earlier: str) -> None:
    module = importlib.import_module(PLACES[earlier])
    assert importlib.import_module(earlier) is module
    assert module.__spec__.name == module.__name__ == PLACES[earlier]


@pytest.mark.parametrize("earlier", PLACES)
def test_a_moved_module_can_be_imported_from_its_old_package(earlier: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Python then looks for the module under the current name of that package, which may have moved too."""
    package_name, _, name = earlier.rpartition(".")
    package = importlib.import_module(package_name)
    monkeypatch.delitem(vars(package), name, raising=False)  # Another test may have imported it.
    imported = {}
    exec(f"from {package_name} import {name}", imported)
    assert imported[name] is importlib.import_module(PLACES[earlier])


@pytest.mark.parametrize("module", ALIASES)
def test_an_old_name_is_the_current_object(module: str) -> None:
    for old, current in ALIASES[module].items():
        expected = pkgutil.resolve_name(current if ":" in current else f"{module}:{current}")
        actual = pkgutil.resolve_name(f"{module}:{old}")
        assert actual is expected or actual == expected  # Bound methods are only equal.


def test_a_subclass_can_override_methods_by_their_old_names() -> None:
    from magicid.training.engine import Engine

    class OldEngine(Engine):
        def __init__(self):
            self.world_size = 1

        def gather(self, value):
            return [*super().gather(value), "added"]

        def discard(self):
            return False

    assert OldEngine().all_gather_object("own") == ["own", "added"]
    assert OldEngine().zero_grad() is False


def test_a_mixin_overrides_a_method_by_its_old_name_only_where_it_precedes_the_class() -> None:
    from magicid.training.engine import Engine

    class Mixin:
        def discard(self):
            return "the mixin's"

    class MixinFirst(Mixin, Engine):
        pass

    class MixinLast(Engine, Mixin):
        pass

    class WithCurrentName(MixinFirst):
        def zero_grad(self):
            return "its own"

    class Grandchild(WithCurrentName):
        pass

    assert MixinFirst.zero_grad is Mixin.discard
    assert MixinLast.zero_grad is Engine.zero_grad
    assert Grandchild.zero_grad is WithCurrentName.zero_grad


def test_a_star_import_includes_old_names() -> None:
    imported = {}
    exec("from magicid.storage import *", imported)
    assert imported["told"] is imported["wrap_storage_errors"]


def test_a_star_import_includes_old_names_from_other_modules() -> None:
    imported = {}
    exec("from magicid.people.lists.text import *", imported)
    assert {"decode", "open_text"} <= imported.keys()


def test_a_wrapper_is_imported_only_on_first_use() -> None:
    program = """
import sys
from magicid.people.lists import text
text.open_text(b"id", "people.csv")
assert [name for name in sys.modules if name.startswith("magicid.compat.")] == ["magicid.compat._old_names"]
assert text.decode(b"id", "people.csv") == "id"
assert "magicid.compat._lists" in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize("path", [f"{module}:{name}" for module, names in OLD_SIGNATURES.items() for name in names])
def test_a_function_with_an_old_signature_is_pickled_by_name(path: str) -> None:
    value = pkgutil.resolve_name(path.removesuffix(".__init__"))
    assert pickle.loads(cloudpickle.dumps(value)) is value


def test_a_call_that_fits_no_signature_is_reported_with_the_current_one() -> None:
    from magicid.models.prepared import part_class

    with pytest.raises(TypeError, match="'contents'"):
        part_class(part="vae")


def test_a_moved_package_s_submodule_is_loaded_once(monkeypatch: pytest.MonkeyPatch) -> None:
    from magicid.training import loss

    monkeypatch.setitem(PLACES, "magicid.once", "magicid.training")
    below = importlib.import_module("magicid.once.loss")
    assert below is loss is sys.modules["magicid.training.loss"]
    assert below.__spec__.name == below.__name__ == "magicid.training.loss"


def test_a_program_runs_from_its_old_path(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.delitem(sys.modules, "magicid.world.measure", raising=False)  # `python -m` starts without it
    monkeypatch.setattr(sys, "argv", ["measure", "--help"])
    with pytest.raises(SystemExit, match=r"^0$"):
        runpy.run_module("magicid.world.measure", run_name="__main__")
    assert "usage: " in capsys.readouterr().out


def test_names_can_be_imported_from_an_old_path() -> None:
    from magicid.world.muon import Muon

    from magicid.world.training import muon

    assert Muon is muon.Muon


def test_each_video_models_old_class_is_the_shared_one() -> None:
    from magicid.backbones.hunyuan import HunyuanBackbone
    from magicid.backbones.wan import WanBackbone

    from magicid.models.backbones.pipeline import PipelineBackbone

    assert HunyuanBackbone is WanBackbone is PipelineBackbone


def test_cli_functions_are_importable_from_the_package() -> None:
    from magicid.cli import load_recipe, show_rejected

    assert (load_recipe.__module__, show_rejected.__module__) == ("magicid.cli.options", "magicid.utils.terminal")


def test_a_module_that_became_a_package_keeps_its_names_and_rejects_others() -> None:
    from magicid import cli

    for package, modules in NAMES.items():
        for names in modules.values():
            assert all(getattr(importlib.import_module(package), name) for name in names.split())
    with pytest.raises(AttributeError):
        cli.no_such_name  # noqa: B018


def test_released_constants_are_importable_from_their_released_modules() -> None:
    from magicid.erasure import TOMBSTONES
    from magicid.selection import USED

    assert TOMBSTONES == "erased"
    assert {name: len(rewards) for name, rewards in USED.items()} == {"id": 1, "id+dy": 2, "all": 3}


def test_an_earlier_import_hook_still_sees_a_module_with_old_names() -> None:
    name = "magicid.utils.terminal"
    assert name in ALIASES
    program = f"import wrapt; wrapt.register_post_import_hook(lambda module: print('seen'), '{name}'); import {name}"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "seen\n"
