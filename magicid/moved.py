"""The import hook that keeps earlier releases' import paths and names working. `compat/_old_names.py` lists them.

In an alias, `Class.name` is an attribute of a class, and `module:name` is a name in another module.
"""

from __future__ import annotations

import functools
import importlib.util
import pkgutil
import sys
from collections.abc import Callable, Sequence
from importlib.abc import InspectLoader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from operator import attrgetter
from types import CodeType, ModuleType
from typing import TYPE_CHECKING, Any, cast

from magicid.compat._old_names import ALIASES, NAMES, OLD_SIGNATURES, PLACES, OldSignature

if TYPE_CHECKING:
    from inspect import Signature

__all__ = ["ALIASES", "NAMES", "PLACES", "install", "names", "place"]


def place(name: str) -> str | None:
    """Return the current import path for an old one, or None if that module never moved."""
    prefix = name
    suffix = ""
    while prefix not in PLACES:
        prefix, dot, last = prefix.rpartition(".")
        suffix = f".{last}{suffix}"
        if not dot:
            return None
    return PLACES[prefix] + suffix


def names(package: str) -> Callable[[str], Any]:
    """Return a module-level `__getattr__` that imports a module's old names from other modules on first use."""
    paths = _lazy_names(package)

    def get(name: str) -> Any:
        if name == "__all__":  # Without it, `import *` would see only the module's own names.
            return [*(own for own in vars(sys.modules[package]) if not own.startswith("_")), *paths]
        if name not in paths:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return pkgutil.resolve_name(paths[name])

    return get


def _lazy_names(module: str) -> dict[str, str]:
    """Return the path of each old top-level name of a module that is now defined in another module."""
    paths = {old: current for old, current in ALIASES.get(module, {}).items() if ":" in current and "." not in old}
    for submodule, moved_names in NAMES.get(module, {}).items():
        paths |= {name: f"{module}.{submodule}:{name}" for name in moved_names.split()}
    return paths


class _LazyMethod:
    """A descriptor that imports an old method's function on first use."""

    def __init__(self, path: str) -> None:
        self._path = path

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return pkgutil.resolve_name(self._path).__get__(instance, owner)


def _bind(function: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any]) -> dict[str, Any] | None:
    """Return a call's arguments by parameter name, or None if they do not fit the function's signature."""
    try:
        return _signature(function).bind(*args, **kwargs).arguments
    except TypeError:
        return None


@functools.cache
def _signature(function: Callable[..., Any]) -> Signature:
    import inspect  # At the top of the file, it would slow down `import magicid`.

    return inspect.signature(function)


def _with_old_signature(function: Callable[..., Any], old: OldSignature) -> Callable[..., Any]:
    """Return a function that passes old calls to their wrapper, and all other calls to `function`."""

    @functools.wraps(function)
    def dispatch(*args: Any, **kwargs: Any) -> Any:
        arguments = _bind(function, args, kwargs)
        if arguments is None or (old.parameter in arguments and old.is_old(arguments[old.parameter])):
            wrapper = pkgutil.resolve_name(old.wrapper)
            if _bind(wrapper, args, kwargs) is not None:
                return wrapper(*args, **kwargs)
        return function(*args, **kwargs)

    vars(dispatch)["_old_signature"] = old.wrapper  # The test of the released names reads it.
    return dispatch


def _owner_and_name(module: ModuleType, path: str) -> tuple[Any, str]:
    """Return the module or class that holds `name` or `Class.name`, and the name."""
    class_name, _, name = path.rpartition(".")
    return getattr(module, class_name) if class_name else module, name


def _forward_overrides(base: Any, old: str, current: str) -> None:
    """Let a subclass or its mixin that overrides a method by its old name also override the name that magicid calls."""
    earlier_hook = vars(base).get("__init_subclass__")

    def init_subclass(subclass: Any, **kwargs: Any) -> None:
        if earlier_hook:
            earlier_hook.__func__(subclass, **kwargs)
        else:
            super(base, subclass).__init_subclass__(**kwargs)
        # The first class with either name decides, as it would if there were only one name.
        definitions = next(vars(each) for each in subclass.__mro__ if old in vars(each) or current in vars(each))
        if current not in definitions:
            setattr(subclass, current, definitions[old])

    base.__init_subclass__ = classmethod(init_subclass)


class _LoaderWithOldNames(SourceFileLoader):
    """Runs a module, and then adds its old names and signatures without importing any other module."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        for path, old_signature in OLD_SIGNATURES.get(self.name, {}).items():
            owner, name = _owner_and_name(module, path)
            setattr(owner, name, _with_old_signature(getattr(owner, name), old_signature))

        for path, current in ALIASES.get(self.name, {}).items():
            owner, name = _owner_and_name(module, path)
            if ":" not in current:
                setattr(owner, name, attrgetter(current)(module))
                if owner is not module:
                    _forward_overrides(owner, name, current.rpartition(".")[2])
            elif owner is not module:
                setattr(owner, name, _LazyMethod(current))
            if owner is module and "__all__" in vars(module):
                module.__all__.append(name)

        if _lazy_names(self.name):
            vars(module)["__getattr__"] = names(self.name)


class _Moved(MetaPathFinder, InspectLoader):
    """Returns the current module for an old path, and loads a module that has old names with `_LoaderWithOldNames`."""

    def __init__(self) -> None:
        self._specs: dict[str, ModuleSpec | None] = {}  # the original specs, which the import system overwrites

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname in NAMES or fullname in ALIASES or fullname in OLD_SIGNATURES:
            spec = PathFinder.find_spec(fullname, path)
            if spec and isinstance(spec.loader, SourceFileLoader):
                spec.loader = _LoaderWithOldNames(fullname, spec.loader.path)
            return spec
        current_name = place(fullname)
        spec = importlib.util.find_spec(current_name) if current_name else None
        if spec is None:
            return None
        is_package = spec.submodule_search_locations is not None
        return ModuleSpec(fullname, self, origin=spec.origin, is_package=is_package)

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = importlib.import_module(cast(str, place(spec.name)))
        self._specs.setdefault(module.__name__, module.__spec__)
        return module

    def exec_module(self, module: ModuleType) -> None:
        module.__spec__ = self._specs[module.__name__]

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the moved module's code, which `python -m` needs."""
        spec = importlib.util.find_spec(cast(str, place(fullname)))
        return cast(InspectLoader, spec.loader).get_code(spec.name) if spec else None

    def get_source(self, fullname: str) -> str | None:
        return None


def install() -> None:
    """Register the import hook that redirects old module paths and adds old names.

    It goes directly before Python's own path finder, which would load a moved package a second time. Other import
    hooks, such as a tracing library's, therefore still see every module.
    """
    if not any(isinstance(finder, _Moved) for finder in sys.meta_path):
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _Moved())
