"""Lazy exports: a module imports each of its names when that is first used (PEP 562).

The module also imports the same names under ``if TYPE_CHECKING``, for type checkers and editors.
``tests/test_exports.py`` checks that the two lists agree.

``from package import name`` resolves a name at once, so the library's own code never waits for an
import in the middle of an operation.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Final

_FORK_WAIT_SECONDS: Final = 30.0
"""The limit matters only if the importing thread needs a module that the forking one imports."""

_importers: Final[list[int]] = []
"""The threads inside `importing`, once per nesting level."""
_importers_changed: Final = threading.Condition()


@contextmanager
def importing() -> Iterator[None]:
    """Delay a fork in another thread until the block ends. The child would inherit the locks of
    half-imported modules, and hang when it uses them.
    """
    thread = threading.get_ident()
    with _importers_changed:
        _importers.append(thread)
    try:
        yield
    finally:
        with _importers_changed:
            _importers.remove(thread)
            _importers_changed.notify_all()


def _before_fork() -> None:
    _importers_changed.acquire()
    _importers_changed.wait_for(
        lambda: {*_importers} <= {threading.get_ident()}, _FORK_WAIT_SECONDS
    )


if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(
        before=_before_fork,
        after_in_parent=_importers_changed.release,
        after_in_child=_importers_changed.release,
    )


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

    @importing()
    def load(name: str) -> object:
        # NB: no lock is held here. Imports have their own, and another could deadlock with those.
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
