"""Decides what a node logs for a client's command, alone or in a batch.

The command is decoded once. `_checking` has the rules, and reports the arguments that match their
annotations exactly, so that no later stage walks those again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING, Final, TypeAlias

from .._errors import ConfigError, VersionError
from .._features import TYPED_LEVEL
from .._types import NodeId
from ._checking import PREFIX, check_begin, check_command, check_decoded_step, check_upgrade
from ._converting import body_of, convert_call
from ._fields import first_unused
from ._methods import LIBRARY_PREFIX, UPGRADE, Call, CallCodec, fields_in_code
from .values import is_typed

if TYPE_CHECKING:
    from ._replicated import Replicated

_CODEC: Final = CallCodec()

_Announced: TypeAlias = Callable[[], Mapping[NodeId, int | None]]


class FieldsNeededError(Exception):
    """This node must send its fields to the group before it converts a command, as a caller does
    before its first typed one; see `_fields`.
    """


def admit(
    machine: Replicated,
    command: bytes,
    announced: _Announced = dict,
    check_size: Callable[[bytes], None] | None = None,
    is_current: bool = True,
    is_batched: bool = False,
) -> tuple[str | None, bytes | Exception]:
    """Check a client's command, and convert it for a strict group. Members do both at the caller,
    and the other groups of a transaction for their own steps. It may run in a thread.

    Args:
        announced: returns the code versions of the members.
        check_size: raises if a converted command is too large.
        is_current: this replica does not lag behind an upgrade.
        is_batched: accept only a method that needs no further right.

    Returns:
        The command's name if it requires the ``operate`` right, and the command to log, which is
        `command` itself if nothing changes. If the conversion fails, its error takes the place of
        that, because a missing right is reported first.

    Raises:
        VersionError: this node's code does not know the command, so it would stop every replica.
        BusyError: its version, level or one of its fields is not in use yet on this replica.
        WireError: the payload is not a method call, or an argument is nested too deeply.
        ConfigError: a built-in type rejects an argument, or a transaction is invalid.
        EntryTooLargeError: the steps of a transaction exceed `BYTES_MAX` in a group.
    """
    call = _CODEC.decode(command)
    is_transaction = call.name.startswith(PREFIX)
    given, operation, exact = _check(machine, call, is_transaction, announced)
    if is_batched and (operation or is_transaction or call.name == UPGRADE):
        raise ConfigError("an operation or a transaction cannot be in a batch: send it alone")
    if not machine._trioraft.checks_arguments or call.name == UPGRADE:
        return operation, command
    if not is_transaction:
        body = machine._trioraft_methods[call.name].bodies[call.version]
        if not body.needs_conversion(call.arguments, exact[0]):
            return operation, command
    try:
        if (converted := _convert(machine, given, exact, is_current)) is not given:
            if is_transaction:
                call.arguments["plan"][0][1] = [*map(_CODEC.encode, converted)]
            else:
                call = converted[0]
            command = _CODEC.encode(call)
            if check_size is not None:
                check_size(command)
            _check(machine, call, is_transaction, announced)  # it may need more than the plain form
    except Exception as error:  # noqa: BLE001  # a validator may raise anything
        return operation, error
    return operation, command


def check_call(machine: Replicated, command: bytes, announced: _Announced = dict) -> str | None:
    """Return the first result of `admit`, without converting. `trioraft.objects` exports it."""
    call = _CODEC.decode(command)
    return _check(machine, call, call.name.startswith(PREFIX), announced)[1]


def _check(
    machine: Replicated, call: Call, is_transaction: bool, announced: _Announced
) -> tuple[list[Call], str | None, list[Collection[str]]]:
    """Return the calls for this group, the name of an operation, and their exact arguments."""
    if is_transaction:
        steps, is_atomic = check_begin(machine, call)
        if is_atomic:
            return steps, None, [check_decoded_step(machine, step) for step in steps]
        call = steps[0]
    if call.name == UPGRADE:
        return [call], check_upgrade(machine, call, announced), [()]
    method, exact = check_command(machine, call)
    return [call], call.name.removeprefix(LIBRARY_PREFIX) if method.is_operation else None, [exact]


def _convert(
    machine: Replicated, given: list[Call], exact: list[Collection[str]], is_current: bool
) -> list[Call]:
    """Convert valid calls. Return `given` itself if nothing changes."""
    if _needs_fields(machine, given):
        raise FieldsNeededError
    state = machine._trioraft.state
    converted = [
        convert_call(machine, call, state.level, names)
        for call, names in zip(given, exact, strict=True)
    ]
    if all(one is other for one, other in zip(given, converted, strict=True)):
        return given
    for call in converted if is_current else ():
        if (unused := first_unused(call.arguments, state.fields)) is not None:
            raise VersionError(
                f"{type(machine).__name__}.{call.name}(): {unused} is new, and not in use yet: call"
                " upgrade() when all nodes run this code. Nothing is in the log"
            )
    return converted


def _needs_fields(machine: Replicated, given: list[Call]) -> bool:
    calls, own = machine._trioraft, fields_in_code(type(machine))
    table = calls.state.fields
    if own.keys() <= table.keys() or calls.caller.negotiator.has_sent_fields(table):
        return False
    return calls.state.level >= TYPED_LEVEL and any(
        not is_typed(packed) and not body.annotations.converter(name).is_plain
        for call in given
        if (body := body_of(machine, call)) is not None
        for name, packed in call.arguments.items()
    )
