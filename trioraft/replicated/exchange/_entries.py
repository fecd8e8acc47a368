"""The log entries and queries of the exchange. Their names start with `PREFIX`.

Clients may propose only ``begin``. Nodes propose the others without a session, and may repeat them.
Arguments are not packed: they are scalars, lists and encoded calls.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from ..._errors import TransactionAbortedError, VersionError
from ..._machine import ApplyContext
from ..._types import GroupId
from ...group import Condition
from ...wire import decode_value
from .._methods import Call, CallCodec
from .._results import encode_result, encode_unknown, encode_waiting
from ._channels import LIBRARY, USER, Position, key_of
from ._deferred import Failure, name_of
from ._exchange import EXCHANGE_LEVEL, Exchange
from ._transactions import UNLOCKED, outcome_topic

if TYPE_CHECKING:
    from .._replicated import Replicated

PREFIX: Final = "trioraft/"

_REPORTS_MAX: Final = 1000
"""A source's messages wait while this many of the library's are on their way to it."""


def apply_entry(machine: Replicated, call: Call, at: ApplyContext) -> bytes:
    """Apply an entry of the exchange, and return its encoded result."""
    calls, apply = machine._trioraft, _ENTRIES.get(call.name.removeprefix(PREFIX))
    if apply is None or calls.level < EXCHANGE_LEVEL:
        raise VersionError(f"this trioraft does not know the entry {call.name}: upgrade it")
    exchange = calls.begin_exchange()
    result = apply(exchange, at, **call.arguments)
    exchange.advance(at)
    if apply is _begin:
        result = exchange.transactions.outcomes.get(call.arguments["key"])
    return encode_result(result, call.name)


def _begin(
    exchange: Exchange, at: ApplyContext, key: int, plan: list[list[Any]], is_atomic: bool
) -> None:
    """Start a transaction. The entry's result is its outcome, or None if it has none yet.

    Args:
        plan: pairs of a group id and its steps, in ascending order. The first is this group.
        is_atomic: False for a single ordinary command that found the object locked.
    """
    (_, steps), *others = ((group_id, tuple(steps)) for group_id, steps in plan)
    exchange.transactions.enqueue(at, key, at.group_id, steps, tuple(others) if is_atomic else None)


def _deliver(
    exchange: Exchange,
    at: ApplyContext,
    source: GroupId,
    birth: str,
    key: str,
    previous: list[int],
    position: list[int],
    message: list[Any],
    failure: list[str] | None,
) -> list[int]:
    """Accept a message if it is the next one and there is room. Return the channel's position.

    Args:
        previous: the position of the message before it.
        message: the decoded payload. In a ``call``, the deferred call is replaced by the resolved
            and encoded one, unless that failed.
        failure: why this group cannot run a ``call`` or the steps of a ``prepare``.
    """
    channels = exchange.channels
    exchange.holds = {id: until for id, until in exchange.holds.items() if until > at.time}
    is_next = channels.accepted(source, birth, key) == tuple(previous)
    if is_next and not exchange.holds and (key.startswith(LIBRARY) or _has_room(exchange, source)):
        channels.accept(source, birth, key, Position(*position))
        _receive(exchange, at, source, message, None if failure is None else Failure(*failure))
    return [*channels.accepted(source, birth, key)]


def _has_room(exchange: Exchange, source: GroupId) -> bool:
    back = exchange.channels.channel(key_of(LIBRARY, source))
    return exchange.has_room and (back is None or back.sent[0] - back.confirmed[0] < _REPORTS_MAX)


def _receive(
    exchange: Exchange,
    at: ApplyContext,
    source: GroupId,
    message: list[Any],
    failure: Failure | None,
) -> None:
    transactions = exchange.transactions
    match message:
        case ["call", call, handler] if failure is None:
            exchange.line[at.index] = "message", source, call, handler
        case ["call", call, handler] if failure is not None:
            exchange.tell(source, ["failed", name_of(call), handler, *failure], at)
        case ["failed", name, handler, *why]:
            what = f"message {name}() to group {source}"
            exchange.handle_failure(what, handler, Failure(*why), at)
        case ["prepare", key, steps] if failure is None:
            transactions.enqueue(at, key, source, tuple(steps), ())
        case ["prepare", key, _] if failure is not None:
            transactions.refuse(at, key, source, _aborted(at.group_id, failure))
        case ["vote", key, is_yes, answers]:
            transactions.receive_vote(at, source, key, is_yes, answers)
        case ["decide", key, is_committed]:
            transactions.decide(at, source, key, is_committed)


def _aborted(group: GroupId | str, failure: Failure) -> TransactionAbortedError:
    return TransactionAbortedError(
        f"group {group} cannot take part in the transaction: {failure.text}. Nothing was changed"
    )


def _confirm(
    exchange: Exchange, _: ApplyContext, key: str, birth: str, position: list[int], target: GroupId
) -> None:
    """Drop the messages of a channel up to the position that the group `target` has reported."""
    exchange.channels.confirm(key, birth, Position(*position), target)


def _close(
    exchange: Exchange, at: ApplyContext, key: str, birth: str, failure: list[str] | None
) -> int:
    """End a channel, and return the number of its unconfirmed messages.

    Args:
        failure: why they fail. If None, they are sent again on a new channel.
    """
    channel = exchange.channels.channel(key)
    if channel is None or channel.birth != birth:
        return 0
    messages = exchange.channels.close(key)
    for message in messages:
        if failure is None:
            exchange.channels.append(channel.kind, channel.target, message.payload, at)
        elif channel.kind == USER:
            _, call, handler = decode_value(message.payload)
            what = f"message {name_of(call)}() to group {channel.target!r}"
            exchange.handle_failure(what, handler, Failure(*failure), at)
        elif (sent := decode_value(message.payload))[0] == "prepare":
            exchange.transactions.abort(at, sent[1], _aborted(channel.target, Failure(*failure)))
    return len(messages)


def _fire(
    exchange: Exchange, at: ApplyContext, id: str, call: bytes | None, failure: list[str] | None
) -> bool:
    """Put a timer in line if it is due and there is room. Return whether it no longer waits.

    Args:
        call: the resolved and encoded call, or None if resolving it has failed with `failure`.
    """
    timers = exchange.timers
    may_run = call is None or (
        exchange.has_room and not exchange.overload(CallCodec().decode(call), 2, of_timers=False)
    )
    if may_run and timers.fire(id, at.time):
        if failure is None:
            exchange.line[at.index] = "timer", id, call
        elif (timer := timers.remove(id)) is not None:
            exchange.record_failure(f"timer {name_of(timer.call)}()", Failure(*failure), at)
    return id not in timers.waiting


def _tick(_exchange: Exchange, _at: ApplyContext) -> None:
    """Only let the line advance."""


def _abort(exchange: Exchange, at: ApplyContext, key: int, reason: str) -> bool:
    """Give up a transaction at its coordinator. Return whether it was undecided."""
    error = TransactionAbortedError(f"{reason}. Nothing was changed")
    return exchange.transactions.abort(at, key, error)


def _settle(exchange: Exchange, at: ApplyContext, key: int, is_committed: bool) -> bool:
    """Decide in place of a lost coordinator. Return whether the object was locked for that key."""
    lock = exchange.transactions.locked(key)
    if lock is None or lock.coordinator == at.group_id:
        return False
    exchange.transactions.decide(at, lock.coordinator, key, is_committed)
    return True


def _hold(exchange: Exchange, at: ApplyContext, id: int, seconds: float) -> bool:
    """Accept no message for `seconds`, or end the hold with 0. Return whether the hold with this id
    was in place, and has let no message pass.
    """
    has_stood = exchange.holds.pop(id, None) is not None
    if seconds:
        exchange.holds[id] = at.time + seconds
    return has_stood


_ENTRIES: Final[dict[str, Callable[..., Any]]] = {
    "begin": _begin,
    "deliver": _deliver,
    "confirm": _confirm,
    "close": _close,
    "fire": _fire,
    "tick": _tick,
    "abort": _abort,
    "settle": _settle,
    "hold": _hold,
}


def answer_query(machine: Replicated, name: str, arguments: dict[str, Any]) -> bytes:
    """Answer a query of the exchange.

    - ``outcome`` waits for the outcome of a transaction. It is None if that has been evicted.
    - ``after`` waits until the lock whose first index is given has ended, and then runs a query.
      A later lock does not matter: its transaction cannot have committed before the query began.
    """
    exchange = machine._trioraft.exchange
    lock = exchange and exchange.transactions.locked()
    match name.removeprefix(PREFIX), arguments:
        case "outcome", {"key": int(key)}:
            outcome = exchange and exchange.transactions.outcomes.get(key)
            if exchange and outcome is None and _is_undecided(exchange, key):
                return encode_waiting(Condition((outcome_topic(key),), None, None, None))
            return encode_result(outcome, name)
        case "after", {"lock": int(first), "name": str(inner), "arguments": dict(given)}:
            if lock and lock.first == first:
                return encode_waiting(Condition((UNLOCKED,), None, None, None))
            return bytes(machine._trioraft_query(inner, given))
    return encode_unknown(f"this trioraft does not know the query {name}: upgrade it")


def _is_undecided(exchange: Exchange, key: int) -> bool:
    return exchange.transactions.locked(key) is not None or any(
        item[0] == "steps" and item[2] == key for _, item in exchange.line.items_from()
    )
