"""The target's side of a channel: turns a batch of messages into ``deliver`` entries."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

from ..._errors import (
    ConfigError,
    EntryTooLargeError,
    GroupNotFoundError,
    TransactionAbortedError,
    VersionError,
    WireError,
)
from ..._types import DIRECTORY, GroupId
from ...group import driver_of
from ...replicated import Replicated, encode_library_error, in_thread_if_long
from ...replicated.exchange import MessageFailure, check_exchange, size_of
from ...sessions import Waiter
from ...wire import decode_value, encode_value
from .._parts import NodeParts
from ._checking import Checker
from ._replica import BATCH_MAX, Replica


async def deliver(
    parts: NodeParts, group_id: GroupId, incarnation: int, channel: Any, messages: Any
) -> dict[str, Any]:
    """Propose messages to their target. Any error is a reason to call again.

    Args:
        channel: ``[source, birth, key, the position before the first message]``.
        messages: rows of ``[number, mark, payload]``.

    Returns: the target's ``position`` in the channel, or the ``failure`` of a target that can never
    accept a message.
    """
    match channel:
        case [int(source), str(birth), str(key), [int(), int()] as previous] if source >= 0:
            rows = await in_thread_if_long(
                _size_of_batch(messages), partial(_read_messages, messages)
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
    for position, message in rows:
        # NB: submit each at once. Checking the next may wait for a lock that this one ends.
        message, failure = await _resolve(checker, message)
        place = {"source": source, "birth": birth, "key": key}
        place |= {"previous": previous, "position": position}
        submitted.append(replica.submit(_encode(replica, place, message, failure)))
        previous = position
    return {"position": await replica.result(submitted[-1])}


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


def _read_messages(rows: Any) -> list[tuple[list[int], list[Any]]]:
    if type(rows) is not list or not 1 <= len(rows) <= BATCH_MAX:
        raise WireError(f"a batch must be a list of 1 to {BATCH_MAX} messages")
    found = list[tuple[list[int], list[Any]]]()
    for row in rows:
        match row:
            case [int(number), int(mark), bytes(payload)] if _is_message(
                message := decode_value(payload)
            ):
                found.append(([number, mark], message))
            case _:
                raise WireError("a message is malformed, or is from a newer version of trioraft")
    return found


def _is_message(message: Any) -> bool:
    match message:
        case ["call", bytes(call), bytes() | None as handler]:
            return _is_deferred(call) and (handler is None or _is_deferred(handler))
        case ["failed", str(), bytes() | None as handler, str(), str()]:
            return handler is None or _is_deferred(handler)
        case ["prepare", int(), list(parts)] | ["vote", int(), bool(), list(parts)]:
            return bool(parts) and all(type(each) is bytes for each in parts)
        case ["decide", int(), bool()]:
            return True
    return False


def _is_deferred(call: bytes) -> bool:
    match decode_value(call):
        case [str(), list(), dict()]:
            # NB: replicas compute the size of an error handler, and would stop if that failed.
            with suppress(LookupError, TypeError, ValueError):
                size_of(call)
                return True
    return False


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
    """

    def encode() -> bytes:
        return replica.encode("deliver", **place, message=message, failure=failure and [*failure])

    with suppress(EntryTooLargeError):
        return encode()
    limit = f"entry_bytes_max of group {replica.id}, {replica.driver.config.entry_bytes_max}"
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
