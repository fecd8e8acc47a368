"""The log entries and queries of the exchange. Their names start with `PREFIX`.

Clients may propose only ``begin``. Nodes propose the others without a session, and may repeat them.
Arguments are not packed: they are scalars, lists and encoded calls.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from ..._errors import ConfigError, OutcomeUnknownError, TransactionAbortedError, VersionError
from ..._machine import ApplyContext
from ..._types import GroupId
from ...group import Condition, Postponed
from ...wire import decode_value
from .._checking import PREFIX, check_exchange
from .._methods import Call, CallCodec
from .._results import encode_result, encode_unknown, encode_waiting
from ._channels import LIBRARY, LIBRARY_MESSAGES_MAX, Position, key_of
from ._deferred import MessageFailure, name_of
from ._exchange import Exchange
from ._letters import ReturnAddress
from ._transactions import UNLOCKED, outcome_topic

if TYPE_CHECKING:
    from .._replicated import Replicated


def apply_entry(machine: Replicated, call: Call, at: ApplyContext) -> bytes:
    """Apply an entry of the exchange, and return its encoded result."""
    try:
        check_exchange(machine)
    except (ConfigError, VersionError) as error:  # equal on all replicas, so none has to stop
        return encode_unknown(str(error))
    if (apply := _ENTRIES.get(call.name.removeprefix(PREFIX))) is None:
        raise VersionError(f"this trioraft does not know the entry {call.name}: upgrade it")
    exchange = machine._trioraft.replica.begin_exchange()

    def answer(_: object = None) -> bytes:
        if apply is not _begin:
            return encode_result(result, call.name)
        key = call.arguments["key"]
        if (outcome := exchange.transactions.outcome(key)) is not None:
            exchange.transactions.collect(key)  # the caller gets it as this entry's result
        return encode_result(outcome, call.name)

    try:
        with exchange.applying_entry(at):
            result = apply(exchange, at, **call.arguments)
    except Postponed as postponed:  # only by the line, which advances after `apply`
        raise postponed.then(answer) from None
    return answer()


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
    _expire_holds(exchange, at)
    is_next = channels.accepted(source, birth, key) == tuple(previous)
    if is_next and not exchange.holds and _may_accept(exchange, source, key, message, failure):
        channels.accept(source, birth, key, Position(*position))
        _receive(
            exchange, at, source, message, None if failure is None else MessageFailure(*failure)
        )
    return [*channels.accepted(source, birth, key)]


def _may_accept(
    exchange: Exchange, source: GroupId, key: str, message: list[Any], failure: list[str] | None
) -> bool:
    if key.startswith(LIBRARY):
        return True
    reports = exchange.channels.unconfirmed(key_of(LIBRARY, source))
    if not exchange.has_room or reports >= LIBRARY_MESSAGES_MAX // 4:
        return False
    if failure is not None:
        return True
    call = CallCodec().decode(message[1])
    return not exchange.is_outdated(call) and not exchange.awaits_room(call, message[2])


def _receive(
    exchange: Exchange,
    at: ApplyContext,
    source: GroupId,
    message: list[Any],
    failure: MessageFailure | None,
) -> None:
    transactions = exchange.transactions
    match message:
        case ["call", call, handler] if failure is None:
            exchange.join(at, "message", source, call, handler)
        case ["call", call, handler] if failure is not None:
            exchange.tell(source, ["failed", name_of(call), handler, *failure], at)
        case ["failed", name, handler, *why]:
            what = f"message {name}() to group {source}"
            exchange.handle_failure(what, handler, MessageFailure(*why), at)
        case ["prepare", key, steps] if failure is None:
            transactions.enqueue(at, key, source, tuple(steps), ())
        case ["prepare", key, _] if failure is not None:
            transactions.refuse(at, key, source, _aborted(at.group_id, failure))
        case ["vote", key, is_yes, answers]:
            transactions.receive_vote(at, source, key, is_yes, answers)
        case ["decide", key, is_committed]:
            transactions.decide(at, source, key, is_committed)


def _aborted(group: GroupId | str, failure: MessageFailure) -> TransactionAbortedError:
    return TransactionAbortedError(
        f"group {group} cannot take part in the transaction: {failure.text}. Nothing was changed"
    )


def _confirm(
    exchange: Exchange, _: ApplyContext, key: str, birth: str, position: list[int], target: GroupId
) -> None:
    """Drop the messages of a channel up to the position that the group `target` has reported."""
    exchange.channels.confirm(key, birth, Position(*position), target)
    if key.startswith(LIBRARY):
        exchange.transactions.unavailable.pop(target, None)


def _close(
    exchange: Exchange,
    at: ApplyContext,
    key: str,
    birth: str,
    failure: list[str] | None,
    last: int | None = None,
) -> int:
    """End a channel, and return the number of its unconfirmed messages.

    Args:
        failure: why they fail. If None, they are sent again on a new channel.
        last: the number of the last one that fails, if later ones are to be sent again.
    """
    channel = exchange.channels.channel(key)
    if channel is None or channel.birth != birth:
        return 0
    messages = exchange.channels.close(key)
    if failure is not None and channel.kind == LIBRARY and isinstance(channel.target, int):
        exchange.transactions.unavailable.pop(channel.target, None)  # no confirmation will come
    for message in messages:
        if failure is None or (last is not None and message.number > last):
            exchange.channels.append(channel.kind, channel.target, message.payload, at)
        else:
            _give_up(exchange, at, channel.target, message.payload, MessageFailure(*failure))
    return len(messages)


def _give_up(
    exchange: Exchange,
    at: ApplyContext,
    target: GroupId | str,
    payload: bytes,
    failure: MessageFailure,
) -> None:
    """Handle a message that will not be delivered. A lost vote needs nothing: its coordinator
    aborts, or is gone, and then an operator settles the lock.
    """
    match decode_value(payload):
        case ["call", call, handler]:
            what = f"message {name_of(call)}() to group {target!r}"
            if handler is None and exchange.has_letters:
                # An operator gives up a message without knowing whether it was applied.
                has_started = failure.class_name == OutcomeUnknownError.__name__
                handler = ReturnAddress(target, call, has_started).encode()
            exchange.handle_failure(what, handler, failure, at)
        case ["prepare", key, _]:
            exchange.transactions.abort(at, key, _aborted(target, failure))
        case ["decide", key, True]:
            exchange.record_failure(f"commit of transaction {key} in group {target}", failure, at)
        case ["failed", name, _, *why]:
            exchange.record_failure(
                f"message {name}() from group {target}", MessageFailure(*why), at
            )


def _fire(
    exchange: Exchange, at: ApplyContext, id: str, call: bytes | None, failure: list[str] | None
) -> bool:
    """Put a timer in line if it is due and there is room. Return whether it no longer waits. If it
    does, resolve it again for the next attempt.

    Args:
        call: the resolved and encoded call, or None if resolving it has failed with `failure`.
    """
    timers = exchange.timers
    resolved = None if call is None else CallCodec().decode(call)
    may_run = resolved is None or (
        exchange.has_room
        and not exchange.is_outdated(resolved)
        and not exchange.overload(resolved, 2, of_timers=False)
    )
    if may_run and timers.fire(id, at.time):
        if failure is None:
            exchange.join(at, "timer", id, call)
        elif (timer := timers.remove(id)) is not None:
            exchange.fail_timer(at, timer, MessageFailure(*failure), has_started=False)
    return id not in timers.waiting


def _tick(_exchange: Exchange, _at: ApplyContext) -> None:
    """Only let the line advance."""


def _abort(exchange: Exchange, at: ApplyContext, key: int, reason: str) -> bool:
    """Give up a transaction at its coordinator. Return whether it was undecided."""
    error = TransactionAbortedError(f"{reason}. Nothing was changed")
    return exchange.transactions.abort(at, key, error)


def _time_out(exchange: Exchange, at: ApplyContext, key: int, reason: str, group: GroupId) -> bool:
    """Like `_abort`, and mark `group` as unavailable if its vote is still awaited."""
    lock = exchange.transactions.locked(key)
    if lock is not None and lock.others and lock.awaited == group:
        exchange.transactions.unavailable[group] = at.time
    return _abort(exchange, at, key, reason)


def _retry(exchange: Exchange, at: ApplyContext, ids: list[int]) -> list[int]:
    """Make dead letters timers and messages again. Return the ids of those that it has."""
    return [id for id in ids if exchange.retry(id, at)]


def _drop(exchange: Exchange, _: ApplyContext, ids: list[int]) -> list[int]:
    """Remove dead letters. Return the ids of those that existed."""
    return [id for id in ids if exchange.letters.remove(id) is not None]


def _settle(exchange: Exchange, at: ApplyContext, key: int, is_committed: bool) -> bool:
    """Decide in place of a lost coordinator. Return whether the object was locked for that key."""
    lock = exchange.transactions.locked(key)
    if lock is None or lock.coordinator == at.group_id:
        return False
    if not is_committed and exchange.has_letters:
        exchange.transactions.withdraw_vote(lock)
    exchange.transactions.decide(at, lock.coordinator, key, is_committed)
    return True


def _hold(exchange: Exchange, at: ApplyContext, id: int, seconds: float) -> None:
    """Accept no message for `seconds`, or end the hold with this id with 0."""
    exchange.holds[id] = at.time + seconds
    _expire_holds(exchange, at)


def _expire_holds(exchange: Exchange, at: ApplyContext) -> None:
    exchange.holds = {id: until for id, until in exchange.holds.items() if until > at.time}


def _drain(exchange: Exchange, at: ApplyContext, seconds: float) -> bool:
    """Abort the transactions with other groups that reach the object during the next `seconds`.
    Return whether it can be deleted: nothing waits in line, and all its messages are confirmed.
    """
    exchange.draining_until = at.time + seconds
    is_idle = exchange.transactions.lock is None and not exchange.line
    return is_idle and not exchange.channels.messages


_ENTRIES: Final[dict[str, Callable[..., Any]]] = {
    "begin": _begin,
    "deliver": _deliver,
    "confirm": _confirm,
    "close": _close,
    "fire": _fire,
    "tick": _tick,
    "number": Exchange.begin_numbers,
    "abort": _abort,
    "time-out": _time_out,
    "retry": _retry,
    "drop": _drop,
    "settle": _settle,
    "hold": _hold,
    "drain": _drain,
}


def answer_query(machine: Replicated, name: str, arguments: dict[str, Any]) -> bytes:
    """Answer a query of the exchange.

    - ``outcome`` waits for the outcome of a transaction. It is None if that has been evicted.
    - ``after`` waits until the lock whose first index is given has ended, and then runs a query.
      A later lock does not matter: its transaction cannot have committed before the query began.
    """
    exchange = machine._trioraft.state.exchange
    lock = exchange and exchange.transactions.locked()
    match name.removeprefix(PREFIX), arguments:
        case "outcome", {"key": int(key)}:
            if exchange and exchange.transactions.is_undecided(key):
                return encode_waiting(Condition((outcome_topic(key),), None, None, None))
            return encode_result(exchange and exchange.transactions.collect(key), name)
        case "after", {"lock": int(first), "name": str(inner), "arguments": dict(given)}:
            if lock and lock.first == first:
                return encode_waiting(Condition((UNLOCKED,), None, None, None))
            return bytes(machine._trioraft_query(inner, given))
    return encode_unknown(f"this trioraft does not know the query {name}: upgrade it")
