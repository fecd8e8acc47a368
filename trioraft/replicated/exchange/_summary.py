"""Reads an exchange for operators. Each function takes bounded time, changes nothing, and must be
called between two commands.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import chain, islice
from typing import Any, Final

from ..._types import GroupId
from ...group import Pending, PendingChannel, PendingCommand, PendingLock
from ...wire import decode_value
from ._channels import LIBRARY, Channel, address_of, key_of
from ._commands import OWN
from ._exchange import Exchange

CHANNELS_MAX: Final = 50
"""The most channels in a summary, and the most unavailable participants."""

_COMMANDS_MAX: Final = 200
"""The most pairs of a target and a command in a summary, for each kind of pending call."""

_SCANNED_MAX: Final = 10_000
_DECISION_BYTES_MAX: Final = 64


def summarize(exchange: Exchange, preferred: Collection[str]) -> Pending:
    """Summarize what is pending. If too many channels have messages, the `preferred` ones come
    first.
    """
    channels, found = exchange.channels, dict[str, PendingChannel]()
    for key in chain(islice(preferred, CHANNELS_MAX), channels.busy()):
        if len(found) == CHANNELS_MAX:
            break
        channel, first = channels.channel(key), next(channels.pending(key), None)
        if channel is not None and first is not None:
            sent, confirmed = channel.sent[0], channel.confirmed[0]
            is_internal = channel.kind == LIBRARY
            found[key] = PendingChannel(
                key,
                channel.birth,
                channel.target,
                is_internal,
                sent - confirmed,
                confirmed,
                first.time,
            )
    lock, timer = exchange.transactions.locked(), next(exchange.timers.earliest(), None)
    loads = {"messages": exchange.messages_load, "timers": exchange.timers_load}
    full, letters = tuple(name for name, load in loads.items() if load >= 1), exchange.letters
    dead = {"messages": letters.messages, "timers": letters.timers}
    return Pending(
        timers=len(exchange.timers),
        first_timer=None if timer is None else (timer[0], timer[1].due),
        messages=len(channels.messages),
        channels=tuple(sorted(found.values(), key=lambda each: each.since)),
        lock=lock and PendingLock(lock.key, lock.coordinator, lock.awaited, lock.time),
        queued=len(exchange.line),
        full={name: dead[name] if exchange.counts_letters else 0 for name in full},
        failed=exchange.failed,
        failures=exchange.failures,
        dead_letters=len(letters),
        dropped=letters.dropped,
        unavailable=tuple(islice(exchange.transactions.unavailable.items(), CHANNELS_MAX)),
        commands=tuple(_commands(exchange)),
    )


def _commands(exchange: Exchange) -> Iterator[PendingCommand]:
    for index, own, sent in (
        (exchange.timers.commands, "timer", ""),
        (exchange.channels.commands, "error handler", "undelivered message"),
        (exchange.letters.commands, "dead letter", "dead letter"),
    ):
        for key, name, count in islice(index, _COMMANDS_MAX):
            target, kind = (None, own) if key == OWN else (address_of(key), sent)
            yield PendingCommand(target, name, kind, count)


def state_of(exchange: Exchange, key: int) -> str | None:
    """Return what a group knows about a transaction: ``locked``, ``committed``, ``aborted``,
    ``queued``, or None.
    """
    if exchange.transactions.locked(key) is not None:
        return "locked"
    if (outcome := exchange.transactions.outcomes.get(key)) is not None:
        return "committed" if decode_value(outcome)[0] else "aborted"
    return "queued" if exchange.transactions.is_undecided(key) else None


def undelivered_decision(exchange: Exchange, key: int, target: GroupId) -> str | None:
    """Return ``committed`` or ``aborted`` if that decision is on its way to a participant."""
    for message in islice(exchange.channels.pending(key_of(LIBRARY, target)), _SCANNED_MAX):
        if len(message.payload) <= _DECISION_BYTES_MAX:
            match decode_value(message.payload):
                case ["decide", decided, is_committed] if decided == key:
                    return "committed" if is_committed else "aborted"
    return None


def channel_ends(exchange: Exchange, after: str, count: int) -> list[tuple[str, Any]]:
    """Return a page of a group's ends of channels, sorted by name.

    ``in SOURCE BIRTH KEY`` has the accepted position, and ``out KEY`` the fields of a `Channel`.
    """
    channels, (side, _, start) = exchange.channels, after.partition(" ")
    is_out = side == "out"
    incoming = () if is_out else channels.incoming.items_from(f"{start}\0")
    outgoing = channels.outgoing.items_from(f"{start}\0" if is_out else "")
    ends = chain[tuple[str, Any]](
        ((f"in {name}", [*position]) for name, position in incoming),
        ((f"out {key}", describe_channel(Channel(*fields))) for key, fields in outgoing),
    )
    return [*islice(ends, count)]


def describe_channel(channel: Channel) -> dict[str, Any]:
    """Return a channel as a serializable value."""
    return {
        "target": channel.target,
        "target_id": channel.target_id,
        "is_internal": channel.kind == LIBRARY,
        "birth": channel.birth,
        "sent": [*channel.sent],
        "confirmed": [*channel.confirmed],
    }
