"""How a group becomes strict.

Strictness changes how entries are applied, so it is replicated state, and replicas follow that and
not the class's keyword. A log entry sets it, snapshots store it, and nothing unsets it. The keyword
only makes callers propose that entry: before the first command of a new group, or in `upgrade`.
"""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any, Final

from .._errors import VersionError, WireError, repr_of
from .._machine import StateMachine
from ._body import Body
from ._journal import Journal, check_storable
from ._methods import UPGRADE, Call
from ._state import read_attributes, write_attributes
from .values import UNCHANGING, Copier, SortedDict, attribute_converter, freeze_attributes, place_of

if TYPE_CHECKING:
    from ._replicated import Replicated

STRICT_CALL: Final = Call(UPGRADE, 1, {"strict": True})
"""The entry that makes a group strict. Below its level, it is an upgrade without any effect."""


def is_keyword_of_user(cls: type, library: type) -> bool:
    """Whether a base class that comes after `library` has its own keyword ``strict``."""
    later = cls.__mro__[cls.__mro__.index(library) + 1 :]
    hooks = [vars(base).get("__init_subclass__") for base in later]
    functions = [hook.__func__ for hook in hooks if isinstance(hook, classmethod)]
    codes = [each.__code__ for each in functions if inspect.isfunction(each)]
    return any("strict" in code.co_varnames + code.co_consts for code in codes)


def set_keyword(cls: type[Replicated], strict: object) -> None:
    """Record the keyword ``strict`` of a new class. None: it was not given.

    Raises:
        TypeError: the class cannot be strict, or cannot stop being so.
    """
    if strict is not None and type(strict) is not bool:
        raise TypeError(f"{cls.__name__}: strict must be True or False, not {repr_of(strict)}")
    is_inherited = any(getattr(base, "_trioraft_is_strict", False) for base in cls.__bases__)
    if strict is False and is_inherited:
        raise TypeError(
            f"{cls.__name__} inherits commands that rely on strict=True: remove strict=False"
        )
    if strict or is_inherited:
        cls._trioraft_is_strict = True
    if cls._trioraft_is_strict and (obstacle := _obstacle(cls)) is not None:
        raise TypeError(f"{cls.__name__} cannot be strict, because {obstacle}")


def _obstacle(cls: type[Replicated]) -> str | None:
    """Return why the commands of a class cannot be undone, and what to do."""
    if cls.store_state is not StateMachine.store_state:
        return "it stores its own state, in transactions of its own: remove strict=True"
    *built_in, library = [
        base
        for base in cls.__mro__
        if base.__module__.startswith("trioraft.") and "_trioraft_methods" in vars(base)
    ]
    if built_in:
        return (
            f"it extends the built-in {built_in[0].__name__}: remove strict=True, or subclass"
            " Replicated"
        )
    if (cls.save, cls.load) != (vars(library)["save"], vars(library)["load"]):
        return (
            "it overrides `save` or `load`, so its state may not be in its attributes: remove those"
            " methods, or strict=True"
        )
    return None


def check_can_be_strict(machine: Replicated) -> None:
    """Stop a replica of a strict group whose class cannot be strict.

    Raises:
        VersionError: it cannot.
    """
    if (obstacle := _obstacle(type(machine))) is not None:
        raise VersionError(
            f"the group is strict, and {type(machine).__name__} on this node cannot be, because"
            f" {obstacle.rpartition(': ')[0]}: start it with the code that made the group strict"
        )


def keeps_changes(machine: Replicated, body: Body) -> bool:
    """Whether a body that raises may leave changes, unless its group is strict."""
    is_stored = type(machine).store_state is not StateMachine.store_state
    return not (is_stored or body.is_built_in)


def changes_stay(machine: Replicated) -> str:
    """Return what the error of a command adds in a group that is not strict."""
    fix = "" if machine._trioraft_is_strict else "add strict=True to the class, and "
    return f"its earlier changes stay; to undo those of later failures, {fix}call upgrade()"


def begin_journal(machine: Replicated) -> None:
    """Make a replica strict. Its state must have no aliases, as after `__init__` or a restore."""
    calls = machine._trioraft
    calls.replica.journal, calls.state.is_strict = calls.replica.journal or Journal(machine), True
    calls.replica.journal.drop_unused()


def _become_strict(machine: Replicated, strict: Any) -> int:
    """Apply `STRICT_CALL`, and return the version in use.

    Raises:
        WireError: the state has a value that a strict group cannot hold. Nothing was changed.
    """
    if not machine._trioraft.state.is_strict:
        copier, kind = Copier.for_view(is_exact=True), type(machine)
        attributes = freeze_attributes(read_attributes(machine), kind.__name__, copier)
        for name, value in attributes.items():
            check_storable(kind, name, value)
            _check_keys(kind, name, value)
        write_attributes(machine, attributes)
        begin_journal(machine)
    return machine._trioraft.state.version


def _check_keys(kind: type, name: str, value: Any) -> None:
    """Reject text that stands for a `UUID` or the like among the keys or members of an attribute.
    Arguments are converted from now on, so no call could name it any more.
    """
    if not isinstance(value, dict | SortedDict | set | frozenset):
        return
    whole = place_of(attribute_converter(kind, name))
    place = whole.item(0) if isinstance(value, set | frozenset) else whole.key
    is_typed = place.leaves and len(place.leaves) == len(place.members)
    if is_typed and not UNCHANGING.isdisjoint(map(type, value)):
        expected = " | ".join(leaf.name for leaf in place.leaves)
        raise WireError(
            f"attribute {name!r} of {kind.__name__} has keys that are not of the type {expected},"
            " so calls could not reach them in a strict group: convert them in a migration first"
        )


STRICT_BODY: Final = Body(_become_strict)
