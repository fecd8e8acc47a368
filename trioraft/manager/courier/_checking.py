"""Resolves and checks calls before they are proposed. An entry with a call that the class does not
know would stop every replica.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from ..._errors import BusyError, VersionError, WireError
from ...group import in_thread_if_long
from ...replicated import (
    Call,
    CallCodec,
    Command,
    body_of,
    calls_of,
    check_step,
    convert_call,
    has_typed,
)
from ...replicated.exchange import (
    LIBRARY,
    USER,
    MessageFailure,
    is_return_address,
    resolve,
    return_address_in,
    size_of,
)
from ...wire import decode_value
from ._replica import Replica

T = TypeVar("T")


class Checker:
    """Checks the calls of one batch. A failure is final. An exception calls for a retry."""

    def __init__(self, replica: Replica) -> None:
        self._replica, self._machine = replica, replica.machine
        self._is_current = False

    async def resolve(self, deferred: bytes) -> bytes | MessageFailure:
        """Return the encoded command for a deferred call."""
        await self._begin_strict()  # if it raises, the call waits for the feature level
        return await self._admit(lambda: resolve(self._machine, deferred), len(deferred))

    async def check_step(self, step: bytes) -> bytes | MessageFailure:
        """Return a step of a transaction as this group logs it, if it can run it."""
        try:
            await self._begin_strict()
        except VersionError as error:
            return MessageFailure.of(error)
        return await self._admit(
            lambda: convert_call(self._machine, CallCodec().decode(step)), len(step)
        )

    async def _begin_strict(self) -> None:
        calls = calls_of(self._machine)
        await calls.caller.negotiator.begin_strict(calls.check("upgrade"))

    async def _admit(
        self, build: Callable[[], Call | MessageFailure], size: int
    ) -> bytes | MessageFailure:
        found = await self._attempt(build, size)
        # This replica may lag behind an upgrade, or behind the fields that it has just proposed.
        if isinstance(found, MessageFailure) and (not self._is_current or _is_not_in_use(found)):
            await self._replica.catch_up()
            self._is_current = True
            found = await self._attempt(build, size)
        if isinstance(found, MessageFailure) and _is_not_in_use(found):
            return MessageFailure(VersionError.__name__, found.text)
        return found

    async def _attempt(
        self, build: Callable[[], Call | MessageFailure], size: int
    ) -> bytes | MessageFailure:
        call = await in_thread_if_long(size, partial(_or_failure, build))
        if isinstance(call, MessageFailure):
            return call
        method, calls = self._machine._trioraft_methods.get(call.name), calls_of(self._machine)
        body = body_of(self._machine, call) if has_typed(call.arguments) else None
        try:
            if body is not None and isinstance(method, Command):
                call = await calls.caller.negotiator.admit(calls.check(call.name), call, method)
            elif body is not None:
                group = calls.check(call.name)
                call = call._replace(
                    arguments=await calls.caller.negotiator.for_level(group, body, call.arguments)
                )
        except (VersionError, WireError) as error:
            return MessageFailure.of(error)
        return await in_thread_if_long(size, partial(_or_failure, partial(self._encode, call)))

    def _encode(self, call: Call) -> bytes:
        encoded = CallCodec().encode(call)
        check_step(self._machine, encoded)  # the rules for messages and timers are the same
        return encoded


def _or_failure(code: Callable[[], T]) -> T | MessageFailure:
    try:
        return code()
    except Exception as error:  # noqa: BLE001  # packing and unpacking run code of the user
        return MessageFailure.of(error)


def _is_not_in_use(failure: MessageFailure) -> bool:
    """Whether a call needs a version or a field that this replica does not have in use."""
    return failure.class_name == BusyError.__name__


def is_message(message: Any, key: str) -> bool:
    """Whether a message is well-formed, and belongs in the channel with this key."""
    match message:
        case ["call", bytes(call), bytes() | None as handler]:
            return key.startswith(USER) and _is_deferred(call) and _is_handler(handler)
        case _ if not key.startswith(LIBRARY):  # replicas would take it for a call, and stop
            return False
        case ["failed", str(), bytes() | None as handler, str(), str()]:
            return _is_handler(handler)
        case ["prepare", int(), list(parts)] | ["vote", int(), bool(), list(parts)]:
            return bool(parts) and all(type(each) is bytes for each in parts)
        case ["decide", int(), bool()]:
            return True
    return False


def _is_handler(handler: bytes | None) -> bool:
    if handler is None or not _is_deferred(handler):
        return handler is None
    if (address := return_address_in(handler)) is None:
        return not is_return_address(handler)
    # NB: a retry makes the target the key of a channel, which must be printable.
    return str(address.target).isprintable() and (
        address.call is None or _is_deferred(address.call)
    )


def _is_deferred(call: bytes) -> bool:
    match decode_value(call):
        case [str(), list(), dict()]:
            # NB: replicas compute the size of an error handler, and would stop if that failed.
            with suppress(LookupError, TypeError, ValueError):
                size_of(call)
                return True
    return False
