"""A node's conversion of the calls that it receives for a strict group.

A caller converts its own arguments, unless it is an older release or does not know that the group
is strict. So the node converts them too, before it proposes the call. Replicas never do.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Any

from .._features import FINISHED_LEVEL
from ..sessions import BATCH
from ..wire import encode_value
from ._batches import questions_in
from ._body import Body
from ._checking import PREFIX
from ._methods import QUERY_STEP, Call, Command, Query
from .values import MismatchError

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


def convert_call(
    machine: Replicated, call: Call, level: int = FINISHED_LEVEL, exact: Collection[str] = ()
) -> Call:
    """Return a call whose arguments match their annotations, or `call` itself if nothing changes.

    Raises:
        WireError, MismatchError: see `Body.convert_packed`.
    """
    if not machine._trioraft.checks_arguments or (body := body_of(machine, call)) is None:
        return call
    arguments = body.convert_packed(call.arguments, level, exact)
    if arguments is call.arguments:
        return call
    if machine._trioraft.state.level >= FINISHED_LEVEL:
        arguments = body.for_level(arguments, machine._trioraft.state.level)
    return call._replace(arguments=arguments)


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
