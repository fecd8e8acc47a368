"""Detects attributes in a snapshot that the class no longer sets, typically after a rename.

An attribute is known if `__init__` set it, or if the class's bytecode assigns to it anywhere, since
commands may create attributes too.
"""

from __future__ import annotations

import functools
from collections.abc import Collection
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from ._bytecode import assigned_in, codes_of, functions_of
from ._methods import Method
from ._migrations import is_migration

_SETTERS: Final = frozenset({"setattr", "__setattr__"})
_NAMESPACES: Final = frozenset({"vars", "__dict__"})


class _Assigned(NamedTuple):
    names: frozenset[str]
    is_dynamic: bool
    """Whether the code also sets attributes whose names it computes."""


_BY_CLASS: Final = WeakKeyDictionary[type, _Assigned]()


def unknown_attributes(
    kind: type, library: type, initial: Collection[str], found: Collection[str]
) -> list[str]:
    """Return the names in `found` that the class does not set.

    Args:
        library: the base class whose code does not count.
        initial: the attributes that `__init__` has set.
        found: the attributes of a snapshot.
    """
    extra = {*found} - {*initial}
    if not extra:
        return []
    if kind not in _BY_CLASS:
        _BY_CLASS[kind] = _scan([base for base in kind.__mro__ if base not in library.__mro__])
    names, is_dynamic = _BY_CLASS[kind]
    # If names are computed, any attribute may be legitimate. Report it only if it looks like a
    # rename, that is, if the snapshot also lacks an attribute that `__init__` sets.
    if is_dynamic and {*initial} <= {*found}:
        return []
    return sorted(extra - names)


def assigned_by_methods(kind: type) -> set[str]:
    """Return the attribute names that `__init__` and the commands of a class assign to."""
    members = [
        value
        for base in kind.__mro__
        for name, value in vars(base).items()
        if name == "__init__" or isinstance(value, Method) or is_migration(value)
    ]
    return assigned_in(functions_of(members))


def _scan(classes: list[type]) -> _Assigned:
    members = [item for base in classes for item in vars(base).items()]
    names = {name for name, value in members if isinstance(value, functools.cached_property)}
    is_dynamic = False
    for function in functions_of(value for _, value in members):
        codes = list(codes_of(function.__code__))
        names |= assigned_in([function])
        # A migration uses `vars(self)` to drop an attribute that not every replica may have.
        markers = _SETTERS if is_migration(function) else _SETTERS | _NAMESPACES
        is_later = function.__name__ not in {"__init__", "__setattr__"}
        if is_later and any(markers.intersection(code.co_names) for code in codes):
            is_dynamic = True
            names |= {each for code in codes for each in code.co_consts if type(each) is str}
    return _Assigned(frozenset(names), is_dynamic)
