"""Checks a subclass of `Replicated` when it is defined, and finds its methods."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

from .._errors import VersionError
from .._machine import StateMachine
from .._platform import annotations_of
from ._bytecode import exchange_users
from ._methods import Command, Method, Query
from ._mistakes import watch_plain_methods
from .values import SortedDict

if TYPE_CHECKING:
    from ._replicated import Replicated

_OVERRIDABLE: Final = {"blocking", "declared_errors", "save", "load", "digest"}
_OVERRIDABLE_OF_BASES: Final = {"declared_errors", "digest", "schema"}


def check_class(cls: type[Replicated], library: type, *, is_base: bool) -> None:
    """Check a new subclass of `library`, which is `Replicated`, and prepare its plain methods.

    Raises:
        TypeError: the class has a mistake, which the message names.
    """
    if is_base:
        own = {
            name
            for name, value in vars(cls).items()
            if not (name.startswith("__") or is_of_library(value))
        }
        cls._trioraft_taken = frozenset(own - _OVERRIDABLE_OF_BASES)
    else:
        _check_names(cls, library)
        _check_shared(cls)
        prefer_mixins(cls)
        watch_plain_methods(cls, _OVERRIDABLE)
    _check_errors(cls)


def _check_names(cls: type[Replicated], library: type) -> None:
    """Reject a class that redefines a reserved name, or makes a hook a command or query."""
    own = vars(cls).keys() - {"_trioraft_methods", "_trioraft_newest", "_trioraft_migrations"}
    own -= {"_trioraft_annotations", "_trioraft_users"}  # `slots=True` copies a whole class
    own -= {"_trioraft_is_strict"}
    names = {name for base in (StateMachine, library) for name in vars(base)}
    reserved = {name for name in names if not name.startswith("__")} - _OVERRIDABLE
    taken = sorted((reserved | cls._trioraft_taken) & own)
    if taken:
        text = (
            "override `save` and `load` instead"
            if {"snapshot", "restore"} & set(taken)
            else "rename it"
        )
        raise TypeError(f"{cls.__name__}.{taken[0]} is reserved by Replicated: {text}")
    for name in sorted(_OVERRIDABLE & vars(cls).keys()):
        if isinstance(vars(cls)[name], Method):
            raise TypeError(
                f"{cls.__name__}.{name} is a hook that the library calls on each replica, and"
                " cannot be a command or query: rename it"
            )


def _check_shared(cls: type[Replicated]) -> None:
    """Reject a mutable class attribute that looks like state. Snapshots would omit it, and all
    groups in the process would share it.
    """
    for name, value in vars(cls).items():
        is_known = (
            name.startswith(("__", "_trioraft"))  # `slots=True` copies a whole class
            or name in _OVERRIDABLE_OF_BASES
        )
        is_like_state = isinstance(value, list | dict | set | SortedDict) and not is_known
        if is_like_state and not _is_constant(cls, name):
            raise TypeError(
                f"{cls.__name__}.{name} is a class attribute, so it is not replicated: set it in"
                " `__init__`, or use an upper-case name if it is a constant"
            )


def _is_constant(cls: type[Replicated], name: str) -> bool:
    """Whether a class attribute is intentional: upper case, or annotated `ClassVar` or `Final`."""
    private = f"_{cls.__name__.lstrip('_')}__"  # name mangling, as for `__PRICES`
    if name.removeprefix(private).isupper():
        return True
    hint = annotations_of(cls).get(name)
    return re.search(r"\b(ClassVar|Final)\b", str(hint)) is not None


def _check_errors(cls: type[Replicated]) -> None:
    """Reject declared errors that are indistinguishable from each other or from the library's."""
    for error in cls.declared_errors:
        if issubclass(VersionError, error):
            raise TypeError(
                f"{cls.__name__}.declared_errors: declare your own exception classes, not"
                f" {error.__name__}"
            )
    names = [error.__name__ for error in cls.declared_errors]
    if len(set(names)) < len(names):
        raise TypeError(
            f"{cls.__name__}.declared_errors: class names must be unique:"
            f" {', '.join(sorted(names))}"
        )


def find_methods(cls: type[Replicated]) -> dict[str, Command[..., Any] | Query[..., Any]]:
    """Return the commands and queries of a class by name, including inherited ones."""
    methods: dict[str, Command[..., Any] | Query[..., Any]] = {}
    for base in reversed(cls.__mro__):
        for name, value in vars(base).items():
            if is_of_library(value):
                methods[value.name] = value
                methods.pop(name, None)
            elif isinstance(value, Command | Query):
                if value.name != name:
                    raise TypeError(
                        f"{cls.__name__}.{name}: a command or query must keep the name of its"
                        f" function, {value.name}"
                    )
                methods[name] = value
            else:
                methods.pop(name, None)
    return methods


def prefer_mixins(cls: type) -> None:
    """Keep methods that the library added to a released class from shadowing those of a user's
    mixin that comes later in the MRO. A built-in type lists its plain ones in `_trioraft_added`.
    """
    ours = [base for base in cls.__mro__ if base.__module__.startswith("trioraft.")]
    added = {name for base in ours for name, value in vars(base).items() if is_of_library(value)}
    added.update(*(vars(base).get("_trioraft_added", ()) for base in ours))
    bases = [base for base in ours if "_trioraft_taken" in vars(base)]
    for base in bases[:-1]:  # the last one is `Replicated`
        added |= vars(base).keys() - vars(base)["_trioraft_taken"] - _OVERRIDABLE_OF_BASES
    for name in sorted(added):
        owners = [each for each in cls.__mro__ if name in vars(each)]
        theirs = [each for each in owners if each not in ours]
        if not name.startswith("_") and theirs and owners[0] in ours:
            setattr(cls, name, vars(theirs[0])[name])


def is_of_library(value: object) -> bool:
    """Whether an attribute of a class is a method that is marked by `of_library`."""
    return isinstance(value, Method) and value.feature_level > 0


def check_stored(cls: type[Replicated]) -> None:
    """Reject a class that stores its own state, if its commands use timers or messages."""
    if cls.store_state is not StateMachine.store_state and (users := exchange_users(cls)):
        raise TypeError(
            f"{min(each.__qualname__ for each in users)}() uses timers or messages, but"
            f" {cls.__name__} stores its own state, which cannot hold them: move that part to a"
            " class with attributes"
        )
