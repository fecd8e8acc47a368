"""Lazy exports: a module imports each of its names when that is first used (PEP 562).

The module also imports the same names under ``if TYPE_CHECKING``, for type checkers and editors.
``tests/test_exports.py`` checks that the two lists agree.

``from package import name`` resolves a name at once, so the library's own code never waits for an
import in the middle of an operation.
"""

from __future__ import annotations

from collections.abc import Mapping
from importlib import import_module
from importlib.util import find_spec
from typing import Any


def export(namespace: dict[str, Any], exports: Mapping[str, str], subpackages: str = "") -> None:
    """Make names available as attributes of a module, to `dir`, and to ``import *``.

    Type checkers do not see the `__getattr__` that this adds, so they still reject unknown names.

    Args:
        namespace: the module's `globals()`.
        exports: space-separated names, by the relative name of their module. ``new=old`` renames.
        subpackages: those that `dir` and ``import *`` include. All public ones are attributes.
    """
    module_name, package = namespace["__name__"], namespace["__package__"]
    origins = {
        name: (module, original or name)
        for module, names in exports.items()
        for name, _, original in (each.partition("=") for each in names.split())
    }

    def list_names() -> list[str]:
        return sorted({*namespace, *origins, *subpackages.split()})

    def load(name: str) -> object:
        # NB: no lock. Imports have their own, and another could deadlock with those.
        if name in origins:
            module, original = origins[name]
            value = namespace[name] = getattr(_import(module, package), original)
            return value
        if name == "__all__":
            return [each for each in list_names() if not each.startswith("_")]
        is_public = name.isidentifier() and not name.startswith("_")
        if is_public and module_name == package and find_spec(f"{package}.{name}"):
            return import_module(f"{package}.{name}")
        raise AttributeError(f"module {module_name!r} has no attribute {name!r}")

    namespace.update(__getattr__=load, __dir__=list_names)


def _import(module: str, package: str) -> object:
    """Import ``.a.b`` as ``.a`` and then ``.a.b``.

    Python locks a module before its parent. That can deadlock with a thread that is importing the
    parent, if the parent imports the module.
    """
    for part in module.split(".")[1:]:
        package = import_module(f"{package}.{part}").__name__
    return import_module(package)
