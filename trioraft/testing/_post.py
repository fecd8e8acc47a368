"""Delivers the messages and fires the timers of the objects in `check`, which have no groups."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from .._machine import ApplyContext
from ..replicated import Call, CallCodec, Replicated, calls_of
from ..replicated.exchange import MessageFailure, Position, resolve
from ..replicated.exchange._deferred import failure_in
from ..wire import decode_value, encode_value

MESSAGES: Final = "the messages that it sends"
TIMERS: Final = "its timers"
TRIAL: Final = "its result"
"""What is compared between replicas besides attributes."""

_ABSENT: Final = MessageFailure("GroupNotFoundError", "this group is not part of the check")


class Due(NamedTuple):
    """A call that a message or a timer makes."""

    target: int
    """The position of its object."""
    call: Call
    time: float
    failure: MessageFailure | None = None
    """For an error handler, the failure that it handles."""
    sender: tuple[int, bytes | None] | None = None
    """For a message, the position of its source, and its error handler."""


def show_part(key: str, prefix: str = "") -> str:
    """Format the key of a digest. An attribute's name is quoted, and follows `prefix`."""
    return key if key in (MESSAGES, TIMERS, TRIAL) else f"{prefix}{key!r}"


def digest_deferred(machine: Replicated) -> dict[str, bytes]:
    """Return digests of an object's pending messages and timers, if it has any."""
    if (exchange := calls_of(machine).state.exchange) is None:
        return {}
    channels = exchange.channels
    found = {
        MESSAGES: [[key, m.payload] for key in channels.busy() for m in channels.pending(key)],
        TIMERS: [[*timer[:3]] for _, timer in exchange.timers.earliest()],
    }
    return {
        key: hashlib.sha256(encode_value(items)).digest() for key, items in found.items() if items
    }


def run_trial(machine: Replicated, call: Call, context: ApplyContext) -> bytes | None:
    """Run a command and undo it, as a transaction does. Return its result, or None if a transaction
    would be aborted regardless of that.
    """
    transactions = calls_of(machine).replica.begin_exchange().transactions
    (answer,) = transactions._try((CallCodec().encode(call),), context)
    failure = failure_in(answer)
    return None if failure and failure.class_name == "TransactionAbortedError" else answer


class Post:
    """Takes messages and timers out of the objects, one at a time."""

    def __init__(self, addresses: Sequence[Any], machines: list[Replicated]) -> None:
        """
        Args:
            machines: the object at each address. The caller may replace them with restored ones.
        """
        self._addresses, self._machines = addresses, machines
        self._strays = 0

    def take(self, now: float, until: float) -> Iterator[Due]:
        """Yield all messages, and the timers that are due by `until`, also those that they cause.

        Args:
            now: the log time. It advances to that of each timer.
        """
        while (due := self._take_message(now) or self._take_timer(now, until)) is not None:
            now = due.time
            yield due

    def report(self, due: Due, answer: bytes) -> None:
        """Schedule the error handler of a message, if its method has failed."""
        if due.sender is not None and (failure := failure_in(answer)) is not None:
            self._fail(*due.sender, failure, due.time)

    def _take_message(self, now: float) -> Due | None:
        for source, machine in enumerate(self._machines):
            if (exchange := calls_of(machine).state.exchange) is None:
                continue
            channels = exchange.channels
            while (key := next(channels.busy(), None)) and (channel := channels.channel(key)):
                message = next(channels.pending(key))
                channels.confirm(key, channel.birth, Position(*message[:2]), 0)
                _, deferred, handler = decode_value(message.payload)[:3]
                if channel.target not in self._addresses:
                    self._strays += 1
                    if self._strays % 2:  # cover both outcomes
                        self._fail(source, handler, _ABSENT, now)
                    continue
                target = self._addresses.index(channel.target)
                call = resolve(self._machines[target], deferred)
                if isinstance(call, Call):
                    return Due(target, call, now, sender=(source, handler))
                self._fail(source, handler, call, now)
        return None

    def _take_timer(self, now: float, until: float) -> Due | None:
        while True:
            firsts = [
                (first[1].due, target, first[0], exchange.timers)
                for target, machine in enumerate(self._machines)
                if (exchange := calls_of(machine).state.exchange) is not None
                and (first := next(exchange.timers.earliest(), None)) is not None
            ]
            if not firsts or min(firsts)[0] > until:
                return None
            due, target, id, timers = min(firsts)
            timer = timers.remove(id)
            if timer and isinstance(call := resolve(self._machines[target], timer.call), Call):
                return Due(
                    target, call, max(now, due), timer.failure and MessageFailure(*timer.failure)
                )

    def _fail(
        self, source: int, handler: bytes | None, failure: MessageFailure, now: float
    ) -> None:
        exchange = calls_of(self._machines[source]).replica.begin_exchange()
        exchange.handle_failure("a message", handler, failure, ApplyContext(1, 0, 1, 1, now))
