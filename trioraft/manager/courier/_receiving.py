"""The target's side of a channel: turns a batch of messages into ``deliver`` entries."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

from ..._errors import (
    BusyError,
    ConfigError,
    EntryTooLargeError,
    GroupNotFoundError,
    TransactionAbortedError,
    VersionError,
    WireError,
)
from ..._features import LETTERS_LEVEL
from ..._types import DIRECTORY, GroupId
from ...group import driver_of, in_thread_if_long
from ...replicated import CallCodec, Replicated, calls_of, encode_library_error
from ...replicated.exchange import (
    Exchange,
    MessageFailure,
    Position,
    ReturnAddress,
    address_of,
    check_exchange,
    is_queue,
    is_return_address,
)
from ...sessions import Waiter
from ...wire import decode_value, encode_value
from .._parts import NodeParts
from ._checking import Checker, is_message
from ._replica import BATCH_MAX, Replica


async def deliver(
    parts: NodeParts,
    group_id: GroupId,
    incarnation: int,
    channel: Any,
    messages: Any,
    *,
    is_returnable: bool = False,
) -> dict[str, Any]:
    """Propose messages to their target. Any error is a reason to call again.

    Args:
        channel: ``[source, birth, key, the position before the first message]``.
        messages: rows of ``[number, mark, payload]``.
        is_returnable: whether the source keeps dead letters.

    Returns: the target's ``position`` in the channel, or the ``failure`` of a target that can never
    accept a message. A ``failure`` may come with ``last``, the number of a message that is too
    large to be logged and sent back. Only that one fails.
    """
    match channel:
        case [int(source), str(birth), str(key), [int(), int()] as previous] if source >= 0:
            rows = await in_thread_if_long(
                _size_of_batch(messages), partial(_read_messages, messages, key)
            )
        case _:
            raise WireError("a channel must be [source, birth, key, position]")
    group = parts.replicas.get(group_id)
    if group.key.incarnation != incarnation:
        raise GroupNotFoundError(f"group {group_id} was re-created on node {parts.node_id}")
    if group_id == DIRECTORY or not isinstance(group.machine, Replicated):
        return {"failure": [ConfigError.__name__, f"group {group_id} accepts no messages"]}
    replica = Replica(driver_of(group))
    try:
        await _check_target(replica)
    except ConfigError as error:
        return {"failure": [*MessageFailure.of(error)]}
    checker, submitted = Checker(replica), list[Waiter]()
    address = ReturnAddress(address_of(key)) if is_returnable else None
    accepted = partial(_accepted, source, birth, key)
    for position, given in rows:
        # NB: submit each at once. Checking the next may wait for a lock that this one ends.
        message, failure = await _resolve(checker, given)
        if address is not None and message[0] == "call" and message[2] is None:
            message[2] = _return_address(replica, address, given[1], failure)
        # The entry decides. This only keeps those that it would decline out of the log.
        if failure is None and await _awaits_room(replica, message, len(submitted)):
            if submitted:
                break
            if [*await replica.inspect(accepted)] == previous:
                raise BusyError(
                    f"group {group_id} is a full queue: start workers, or remove its dead jobs"
                )
        place = {"source": source, "birth": birth, "key": key}
        place |= {"previous": previous, "position": position}
        try:
            submitted.append(replica.submit(_encode(replica, place, message, failure)))
        except EntryTooLargeError as error:
            if submitted:
                break
            if message[0] != "call":
                raise
            await replica.catch_up()
            if (current := [*await replica.inspect(accepted)]) != previous:
                return {"position": current}
            return {"failure": [*(failure or MessageFailure.of(error))], "last": position[0]}
        previous = position
    return {"position": await replica.result(submitted[-1])}


def _accepted(source: GroupId, birth: str, key: str, exchange: Exchange) -> Position:
    return exchange.channels.accepted(source, birth, key)


def _return_address(
    replica: Replica, address: ReturnAddress, call: bytes, failure: MessageFailure | None
) -> bytes:
    """Return the handler for a message that has none. It has the call unless the group adds it."""
    if failure is None and calls_of(replica.machine).state.level >= LETTERS_LEVEL:
        return address.encode()
    return address._replace(call=call, has_started=failure is None).encode()


async def _awaits_room(replica: Replica, message: list[Any], ahead: int) -> bool:
    if message[0] != "call" or not is_queue(replica.machine):
        return False
    call = await in_thread_if_long(len(message[1]), partial(CallCodec().decode, message[1]))
    return await replica.inspect(lambda exchange: exchange.awaits_room(call, message[2], ahead))


async def _check_target(replica: Replica) -> None:
    """Raise `ConfigError` if a group can never accept a message, or another error if not now."""
    driver = replica.driver
    if driver.leader is None:
        driver.requests.seek_leader()  # a replica that was removed unawares learns it this way
        raise driver.requests.no_leader()
    try:
        check_exchange(replica.machine)
    except VersionError:
        await replica.catch_up()
        check_exchange(replica.machine)


def _size_of_batch(rows: Any) -> int:
    lists = [row for row in rows if type(row) is list] if type(rows) is list else []
    return sum(len(field) for row in lists for field in row if type(field) is bytes)


def _read_messages(rows: Any, key: str) -> list[tuple[list[int], list[Any]]]:
    if type(rows) is not list or not 1 <= len(rows) <= BATCH_MAX:
        raise WireError(f"a batch must be a list of 1 to {BATCH_MAX} messages")
    found = list[tuple[list[int], list[Any]]]()
    for row in rows:
        match row:
            case [int(number), int(mark), bytes(payload)] if is_message(
                message := decode_value(payload), key
            ):
                found.append(([number, mark], message))
            case _:
                raise WireError("a message is malformed, or is from a newer version of trioraft")
    return found


async def _resolve(checker: Checker, message: list[Any]) -> tuple[list[Any], MessageFailure | None]:
    """Return a message as its entry has it, and why this group cannot run it."""
    match message:
        case ["call", deferred, handler]:
            call = await checker.resolve(deferred)
            if isinstance(call, MessageFailure):
                return _without_arguments(message), call
            return ["call", call, handler], None
        case ["prepare", key, steps]:
            checked = []
            for step in steps:
                if isinstance(found := await checker.check_step(step), MessageFailure):
                    return _without_arguments(message), found
                checked.append(found)
            return ["prepare", key, checked], None
    return message, None


def _without_arguments(message: list[Any]) -> list[Any]:
    """Reduce a ``call`` or a ``prepare`` to what is needed to report its failure."""
    kind, first, second = message
    if kind == "call":
        return [kind, encode_value([decode_value(first)[0], [], {}]), second]
    return [kind, first, []]


def _encode(
    replica: Replica, place: dict[str, Any], message: list[Any], failure: MessageFailure | None
) -> bytes:
    """Encode a ``deliver`` entry. A message that is too large for the group fails, so that it does
    not hold up its channel.

    Raises:
        EntryTooLargeError: the call of a dead letter does not fit, and must not be lost.
    """

    def encode() -> bytes:
        return replica.encode("deliver", **place, message=message, failure=failure and [*failure])

    with suppress(EntryTooLargeError):
        return encode()
    limit = f"entry_bytes_max of group {replica.id}, {replica.driver.config.entry_bytes_max}"
    if message[0] in {"call", "failed"} and is_return_address(message[2]):
        advice = "split it" if message[0] == "call" else "raise that to get it as a dead letter"
        raise EntryTooLargeError(f"the call exceeds {limit}: {advice}")
    if message[0] == "vote":
        error = TransactionAbortedError(f"the results exceed {limit}. Nothing was changed")
        message = ["vote", message[1], False, [encode_library_error(error)]]
    elif message[0] in {"call", "prepare"} and failure is None:
        failure = MessageFailure(EntryTooLargeError.__name__, f"the call exceeds {limit}: split it")
        message = _without_arguments(message)
    with suppress(EntryTooLargeError):
        return encode()
    if message[0] in {"call", "failed"}:
        message[2] = None  # the handler is too large itself, so the source logs the failure
    return encode()
