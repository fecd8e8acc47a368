"""Finds the classes that a node hosts. Their names come from the operator, never from a peer."""

from __future__ import annotations

import importlib
import os
import sys
import traceback
from collections.abc import Iterable, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from .. import objects
from .._errors import ConfigError, explain
from .._machine import StateMachine
from .._paths import absolute_path
from ._keys import BUILTIN_NAMES
from ._values import class_or_name, suggest

BUILTINS: Final[dict[str, type[StateMachine]]] = {
    name: getattr(objects, name) for name in BUILTIN_NAMES
}


def import_objects(
    names: Iterable[str | type], directories: Sequence[Path] = ()
) -> list[type[StateMachine]]:
    """Import classes that are named as ``module:Class``.

    The working directory and `directories` are added to `sys.path`. They stay there, because the
    modules may import their neighbors later.

    Raises:
        ConfigError: a module cannot be imported, or has no such state machine class.
    """
    found: list[type[StateMachine]] = []
    for name in map(class_or_name, names):
        kind = _import(name, directories) if isinstance(name, str) else name
        if not (isinstance(kind, type) and issubclass(kind, StateMachine)):
            raise ConfigError(f"{name} is not a class that derives from trioraft.Replicated")
        if kind not in found:
            found.append(kind)
    return found


def _import(name: str, more: Sequence[Path]) -> Any:
    directories = [*dict.fromkeys(map(os.fspath, [absolute_path("."), *more]))]
    sys.path[:0] = [each for each in directories if each not in sys.path]
    importlib.invalidate_caches()
    module_name, _, class_name = name.partition(":")
    try:
        module = importlib.import_module(module_name)
    except (Exception, SystemExit) as error:
        missing = error.name if isinstance(error, ModuleNotFoundError) else None
        if f"{module_name}.".startswith(f"{missing}."):
            raise ConfigError(
                f"there is no module {missing} in {' or '.join(directories)}, or among the packages"
                f" of {sys.executable}: start in the directory that has it, or install it"
            ) from None
        raise ConfigError(
            f"importing {module_name} failed{_where(error)}: {explain(error)}"
        ) from error
    if not hasattr(module, class_name):
        classes = _classes_in(module)
        advice = suggest(class_name, classes) if classes else "it defines no replicated class"
        file = getattr(module, "__file__", None) or "without a file"
        raise ConfigError(f"module {module_name} ({file}) has no {class_name}: {advice}")
    return getattr(module, class_name)


def _where(error: BaseException) -> str:
    """Locate an error in the top-level code of the innermost module that was being imported."""
    frames = [each for each in traceback.extract_tb(error.__traceback__) if each.name == "<module>"]
    return f" at {frames[-1].filename}:{frames[-1].lineno}" if frames else ""


def _classes_in(module: ModuleType) -> list[str]:
    return [
        name
        for name, each in vars(module).items()
        if isinstance(each, type)
        and issubclass(each, StateMachine)
        and not each.__module__.startswith("trioraft.")
    ]
