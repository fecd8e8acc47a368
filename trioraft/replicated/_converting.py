"""A node's conversion of the calls that it receives for a strict group.

A caller converts its own arguments, unless it is an older release or does not know that the group
is strict. So the node converts them too, before it proposes the call. Replicas never do.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from .._errors import VersionError
from .._features import FINISHED_LEVEL, TYPED_LEVEL
from ..sessions import BATCH
from ..wire import encode_value
from ._batches import questions_in
from ._body import Body
from ._checking import PREFIX
from ._fields import first_unused
from ._methods import QUERY_STEP, Call, CallCodec, Command, Query, fields_in_code
from .values import MismatchError, is_typed

if TYPE_CHECKING:
    from ._replicated import Replicated


def body_of(machine: Replicated, call: Call) -> Body | None:
    """Return the body that would run a command or a query step now, if this code has it."""
    method, body = machine._trioraft_methods.get(call.name), None
    if isinstance(method, Command):
        body = method.bodies.get(call.version)
    elif isinstance(method, Query) and call.version == QUERY_STEP:
        body = method.bodies[method.in_use(machine._trioraft.state.version) or method.newest]
    return body if body is not None and body.takes(call.arguments) else None


def convert_call(machine: Replicated, call: Call, level: int = FINISHED_LEVEL) -> Call:
    """Return a call whose arguments match their annotations, or `call` itself if nothing changes.

    Raises:
        WireError, MismatchError: see `Body.convert_packed`.
    """
    if not machine._trioraft.checks_arguments or (body := body_of(machine, call)) is None:
        return call
    arguments = body.convert_packed(call.arguments, level)
    return call if arguments is call.arguments else call._replace(arguments=arguments)


def is_exact(machine: Replicated, command: bytes) -> bool:
    """Whether a command certainly needs no conversion. It is a fast path for usual arguments."""
    name, version, arguments = CallCodec().decode(command)
    method = machine._trioraft_methods.get(name)
    body = None if method is None else method.bodies.get(version)
    return body is not None and body.is_exact(arguments)


def _own_calls(command: bytes) -> list[Call]:
    """Return the calls for the contacted group in a command that has passed `check_call`."""
    call = CallCodec().decode(command)
    if not call.name.startswith(PREFIX):
        return [call]
    return [*map(CallCodec().decode, call.arguments["plan"][0][1])]


def needs_fields(machine: Replicated, command: bytes) -> bool:
    """Whether this node must send its fields to the group before it converts a command, as a caller
    does before its first typed one; see `_fields`.
    """
    calls, own = machine._trioraft, fields_in_code(type(machine))
    if own.keys() <= calls.state.fields.keys() or calls.caller.negotiator.has_sent_fields(
        calls.state.fields
    ):
        return False
    return calls.state.level >= TYPED_LEVEL and any(
        not is_typed(packed) and not body.annotations.converter(name).is_plain
        for call in _own_calls(command)
        if (body := body_of(machine, call)) is not None
        for name, packed in call.arguments.items()
    )


def convert_command(machine: Replicated, command: bytes, *, is_current: bool) -> bytes:
    """Convert a command that has passed `check_call`. If the result is not `command` itself, it
    must pass that too. The other groups of a transaction convert their own steps.

    Args:
        is_current: this replica does not lag behind an upgrade.

    Raises:
        WireError: an argument does not match its annotation.
        VersionError: it has a field or an enum member that is not in use.
    """
    state, codec, given = machine._trioraft.state, CallCodec(), _own_calls(command)
    converted = [convert_call(machine, call, state.level) for call in given]
    if all(one is other for one, other in zip(given, converted, strict=True)):
        return command
    for call in converted if is_current else ():
        if (unused := first_unused(call.arguments, state.fields)) is not None:
            raise VersionError(
                f"{type(machine).__name__}.{call.name}(): {unused} is new, and not in use yet: call"
                " upgrade() when all nodes run this code. Nothing is in the log"
            )
    if not (outer := codec.decode(command)).name.startswith(PREFIX):
        return codec.encode(converted[0])
    outer.arguments["plan"][0][1] = [*map(codec.encode, converted)]
    return codec.encode(outer)


def convert_question(machine: Replicated, question: Any) -> Any:
    """Like `convert_call`, for a query. The replica reports one that it does not understand.

    Raises:
        WireError: an argument does not match its annotation.
    """
    match question:
        case [str(name), {"name": str(inner), "arguments": dict(given)} as outer] if (
            name == f"{PREFIX}after"
        ):
            return [name, {**outer, "arguments": convert_question(machine, [inner, given])[1]}]
        case [str(name), dict(given)] if name == BATCH:
            changed = {
                number: encode_value(own)
                for number, each in questions_in(given).items()
                if (own := convert_question(machine, each)) is not each
            }
            return [name, {"calls": given["calls"] | changed}] if changed else question
        case [str(name), dict(given)]:
            call = Call(name, QUERY_STEP, given)
            try:
                converted = convert_call(machine, call, machine._trioraft.state.level)
            except MismatchError:
                return question
            return question if converted is call else [name, converted.arguments]
    return question
