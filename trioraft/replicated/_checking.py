"""Checks of a call before it is proposed: one that replicas cannot apply would stop them all."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final

from .._errors import BusyError, ConfigError, EntryTooLargeError, VersionError, WireError, repr_of
from .._features import EXCHANGE_LEVEL, FINISHED_LEVEL, STRICT_LEVEL, TYPED_LEVEL
from .._machine import StateMachine
from .._types import GroupId, NodeId
from ._body import Body
from ._bytecode import exchange_users
from ._fields import EXTEND, FIELDS, covers, first_unused
from ._methods import (
    LIBRARY_PREFIX,
    QUERY_STEP,
    UPGRADE,
    Call,
    CallCodec,
    Command,
    Method,
    Query,
    fields_in_code,
    has_typed,
)
from ._negotiation import FORCE, check_code_versions
from ._strict import STRICT_CALL
from .values import is_finished

if TYPE_CHECKING:
    from ._replicated import Replicated

PREFIX: Final = "trioraft/"
"""The names of their entries and queries start with this."""

BYTES_MAX: Final = 1 << 20
"""The maximum size of a deferred call, and of the steps or results of a transaction in a group."""

GROUPS_MAX: Final = 16
STEPS_MAX: Final = 100

_PRIVATE_STEPS: Final = frozenset({"_find", "_scan", "_trioraft_find", "_trioraft_ttl"})
"""The private queries of built-in types that may be steps. Others read a replica's own clock."""


def check_takes_part(machine: Replicated) -> None:
    """Raise `ConfigError` if an object's class stores its own state."""
    if type(machine).store_state is not StateMachine.store_state:
        raise ConfigError(
            f"{type(machine).__name__} stores its own state, so it cannot use timers, messages or"
            " transactions across groups: use a class with attributes, or call it directly"
        )


def check_exchange(machine: Replicated) -> None:
    """Check that an object can have an exchange.

    Raises:
        ConfigError: it stores its own state.
        VersionError: its group's feature level is too low.
    """
    check_takes_part(machine)
    if (level := machine._trioraft.state.level) < EXCHANGE_LEVEL:
        raise VersionError(
            f"timers, messages and transactions need feature level {EXCHANGE_LEVEL}, and the group"
            f" is at level {level}: start or upgrade all its members"
        )


def needs_exchange(machine: Replicated, body: Body) -> bool:
    """Whether a body is known to use timers or messages, and so would fail below their level."""
    return body.function in exchange_users(type(machine))


def records_fields(machine: Replicated, call: Call) -> bool:
    """Whether an entry records fields. Below their feature level, it has no effect."""
    is_shaped = call[:2] == (UPGRADE, 1) and call.arguments.keys() == {FIELDS, EXTEND}
    return is_shaped and machine._trioraft.state.level >= TYPED_LEVEL


def check_upgrade(
    machine: Replicated, call: Call, announced: Callable[[], Mapping[NodeId, int | None]]
) -> str | None:
    """Validate an upgrade entry. Return its name if it requires the ``operate`` right."""
    if FIELDS in call.arguments or has_typed(call.arguments):
        _check_level(machine, TYPED_LEVEL)
    if call == STRICT_CALL:
        if not machine._trioraft.checks_arguments:
            raise VersionError(
                f"{type(machine).__name__} is not strict on the contacted node: deploy the new code"
                " there first. Nothing is in the log"
            )
        _check_level(machine, STRICT_LEVEL)
    if records_fields(machine, call) and call.arguments[EXTEND] is False:
        return None
    if call.version > machine._trioraft_newest:
        text = f"the code of this node is at version {machine._trioraft_newest}"
        raise VersionError(f"{text}, so the group cannot go to version {call.version}")
    if call.version > machine.version_in_use and not call.arguments.get(FORCE):
        check_code_versions(type(machine).__name__, call.version, announced())
    return "upgrade"


def check_command(machine: Replicated, call: Call) -> tuple[Method[..., Any], Collection[str]]:
    """Validate a call of a command, and return that with the result of `Body.check_packed`.
    `admit` lists the errors.
    """
    method = machine._trioraft_methods.get(call.name)
    body = method.bodies.get(call.version) if isinstance(method, Command) else None
    return _check_body(machine, call, body)


def _check_body(
    machine: Replicated, call: Call, body: Body | None
) -> tuple[Method[..., Any], Collection[str]]:
    state = machine._trioraft.state
    if state.level < FINISHED_LEVEL and has_typed(call.arguments):
        has_finished = any(map(is_finished, call.arguments.values()))
        _check_level(machine, FINISHED_LEVEL if has_finished else TYPED_LEVEL)
    if body is None or not body.takes(call.arguments):
        asked = f"{type(machine).__name__}.{call.name}({', '.join(map(str, call.arguments))})"
        version = f" in version {call.version}" if call.version != QUERY_STEP else ""
        raise VersionError(
            f"{asked}{version} is not known to the contacted node, which may have a different or"
            " older class. Nothing is in the log"
        )
    exact = body.check_packed(call.arguments, state.level)
    if call.version > state.version:
        raise BusyError(
            f"version {call.version} of {type(machine).__name__} is not in use yet on the"
            " contacted node"
        )
    if state.fields:
        doubtful = call.arguments
        # An exact argument has only fields of this code. Those of queries are never recorded.
        if exact and call.version != QUERY_STEP and _uses_own_fields(machine):
            doubtful = {name: packed for name, packed in doubtful.items() if name not in exact}
        if has_typed(doubtful) and (unused := first_unused(doubtful, state.fields)):
            raise BusyError(f"{unused} is not in use yet on the contacted node")
    method = machine._trioraft_methods[call.name]
    if method.feature_level > state.level:
        _check_level(machine, method.feature_level)
    if state.level < EXCHANGE_LEVEL and needs_exchange(machine, body):
        _check_level(machine, EXCHANGE_LEVEL)
    return method, exact


def _uses_own_fields(machine: Replicated) -> bool:
    """Whether all fields and enum members of this code are in use."""
    replica = machine._trioraft.replica
    table, known = replica.state.fields, replica.compared_fields
    if known is None or known[0] is not table:  # a table is replaced, and never changed
        known = replica.compared_fields = table, covers(table, fields_in_code(type(machine)))
    return known[1]


def _check_level(machine: Replicated, level: int) -> None:
    if level > machine._trioraft.state.level:
        raise BusyError(f"feature level {level} is not in use yet on the contacted node")


# --- transactions ---------------------------------------------------------------------------------


def check_step(machine: Replicated, step: bytes) -> None:
    """Validate a step of a transaction for this object. `admit` lists the errors."""
    check_decoded_step(machine, CallCodec().decode(step))


def check_decoded_step(machine: Replicated, call: Call) -> Collection[str]:
    """Like `check_step`. For a command, return the result of `Body.check_packed`."""
    exact: Collection[str] = ()
    method = machine._trioraft_methods.get(call.name)
    if call.version == QUERY_STEP and isinstance(method, Query):
        for body in method.bodies.values():  # an upgrade may come before the step's turn
            _check_body(machine, call, body)
        function = method.body.function
        is_private = function.__name__.startswith("_") and function.__name__ not in _PRIVATE_STEPS
        is_allowed = not (method.body.is_built_in and is_private)
    elif call.name == UPGRADE:
        is_allowed = False
    else:
        command, exact = check_command(machine, call)
        is_allowed = not command.is_operation
    if not is_allowed:
        name = call.name.removeprefix(LIBRARY_PREFIX) or "upgrade"
        raise ConfigError(f"{name}() cannot be a step of a transaction: call it directly")
    return exact


def check_begin(machine: Replicated, call: Call) -> tuple[list[Call], bool]:
    """Validate the plan of a transaction. Return this group's steps, and whether it is atomic."""
    if call[:2] != (f"{PREFIX}begin", 1):
        raise VersionError(
            f"the contacted node does not accept the entry {repr_of(call.name)} from a client."
            " Nothing is in the log"
        )
    key, plan, is_atomic = map(call.arguments.get, ("key", "plan", "is_atomic"))
    if not (
        len(call.arguments) == 3
        and _is_id(key)
        and type(is_atomic) is bool
        and type(plan) is list
        and plan
        and all(map(_is_part, plan))
    ):
        raise WireError("a transaction must have a key, is_atomic, and a plan of [group id, steps]")
    check_takes_part(machine)
    _check_level(machine, EXCHANGE_LEVEL)
    ids: list[GroupId] = [group_id for group_id, _ in plan]
    group, count = machine._trioraft.group, sum(len(steps) for _, steps in plan)
    if any(one >= other for one, other in pairwise(ids)) or (group and group.id != ids[0]):
        raise ConfigError(
            "the groups of a transaction must be in ascending order of id, and it must be sent to"
            " the first"
        )
    if len(ids) > GROUPS_MAX or count > (STEPS_MAX if is_atomic else 1):
        raise ConfigError(
            f"a transaction can have {STEPS_MAX} steps in {GROUPS_MAX} groups, or a single call if"
            " it is not atomic: split it"
        )
    own: list[Call] = []
    for group_id, steps in plan:
        if is_atomic and sum(map(len, steps)) > BYTES_MAX:
            raise EntryTooLargeError(f"the steps for group {group_id} exceed {BYTES_MAX} bytes")
        decoded = [*map(CallCodec().decode, steps)]
        own = own or decoded
    return own, is_atomic


def _is_id(value: object) -> bool:
    return type(value) is int and 0 <= value < 2**64


def _is_part(part: object) -> bool:
    match part:
        case [group_id, [_, *_] as steps]:
            return _is_id(group_id) and all(type(step) is bytes for step in steps)
    return False
