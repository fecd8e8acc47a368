"""Numbered messages between groups.

A *channel* leads from one group to one address, which is a group id or a name. The source keeps
each message until the target has confirmed it. The target accepts only the message that follows
the last one, so a message is accepted once and in order however often it is delivered.

A channel's *birth* tells it from earlier ones, such as that of a deleted group with the same id.
Each message has a *mark*, a checksum of the log positions at which it and all before it were sent.
After a forced recovery has rolled one side back, numbers or marks do not match, and the channel
stops instead of losing or repeating a message silently.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator
from itertools import takewhile
from typing import Any, Final, NamedTuple
from zlib import crc32

from ..._machine import ApplyContext
from ..._types import GroupId
from ...wire import decode_value
from ..values import SortedDict
from ._commands import OWN, CommandIndex
from ._deferred import size_of

USER: Final = "u"
LIBRARY: Final = "l"
"""The kinds of channel. A library channel carries transactions and failures. Only a backup holds it
up, so a locked or overloaded object cannot keep out the message that would relieve it.
"""

LIBRARY_MESSAGES_MAX: Final = 4000
"""While this many of the library's messages wait for a group, transactions with it are aborted. Its
own messages wait from a quarter of that, because each may add a failure report.
NB: entries depend on this value.
"""


class Position(NamedTuple):
    """The number and mark of a message. ``(0, 0)`` precedes the first."""

    number: int = 0
    mark: int = 0


class Channel(NamedTuple):
    """The source's record of a channel, stored as a plain tuple."""

    kind: str
    target: GroupId | str
    birth: str
    sent: tuple[int, int] = (0, 0)
    confirmed: tuple[int, int] = (0, 0)
    target_id: GroupId | None = None
    """The group that last confirmed a message."""


class Message(NamedTuple):
    """A message that its target has not confirmed, stored as a plain tuple."""

    number: int
    mark: int
    time: float
    """The log time at which it was sent."""
    payload: bytes


def key_of(kind: str, target: GroupId | str) -> str:
    """Return the key of a channel at its source."""
    return f"{kind}:{target}" if isinstance(target, str) else f"{kind}#{target}"


def address_of(key: str) -> GroupId | str:
    """Return the target in a result of `key_of`."""
    return int(key[2:]) if key[1:2] == "#" and key[2:].isdecimal() else key[2:]


def _place(key: str, number: int) -> str:
    return f"{key}\0{number:020}"  # names are printable


class Channels:
    """One group's ends of all its channels. Attributes without an underscore are replicated."""

    def __init__(self) -> None:
        self.outgoing: SortedDict[str, tuple[Any, ...]] = SortedDict()
        self.messages: SortedDict[str, tuple[Any, ...]] = SortedDict()
        self.incoming: SortedDict[str, tuple[int, int]] = SortedDict()
        """The last accepted position, by source, birth and key."""
        self.backlog = 0
        self.backlog_bytes = 0
        """The number and size (`size_of`) of the messages in user channels."""
        self._changed: dict[str, None] | None = None
        self._commands = CommandIndex()

    def copy(self) -> Channels:
        """Return a copy to which messages can be added."""
        twin = copy.copy(self)
        twin.outgoing, twin.messages = self.outgoing.copy(), self.messages.copy()
        twin._commands = self._commands.copy()
        return twin

    @property
    def commands(self) -> CommandIndex:
        """The commands of the user's messages, and under `OWN` those of their error handlers."""
        return self._commands

    def reindex(self) -> None:
        """Rebuild `commands` from the state."""
        self._commands = CommandIndex()
        for place, message in self.messages.items_from(USER):
            _, call, handler = decode_value(Message(*message).payload)
            self._index(place.rpartition("\0")[0], 1, call, handler)

    # --- at the source ----------------------------------------------------------------------------

    def channel(self, key: str) -> Channel | None:
        found = self.outgoing.get(key)
        return None if found is None else Channel(*found)

    def unconfirmed(self, key: str) -> int:
        """Return the number of unconfirmed messages in a channel."""
        channel = self.channel(key)
        return 0 if channel is None else channel.sent[0] - channel.confirmed[0]

    def busy(self) -> Iterator[str]:
        """Yield the keys of the channels that have unconfirmed messages."""
        start = ""
        while (first := next(self.messages.items_from(start), None)) is not None:
            yield (key := first[0].rpartition("\0")[0])
            start = f"{key}\1"

    def take_changed(self, *, everything: bool) -> list[str]:
        """Return the keys of the channels that got messages or were closed since the last call.
        The first call, or one with `everything`, returns all busy ones. This is not state.
        """
        changed, self._changed = self._changed, {}
        return [*(self.busy() if everything or changed is None else changed)]

    def _touch(self, key: str) -> None:
        if self._changed is not None:
            self._changed[key] = None

    def pending(self, key: str, after: int = 0) -> Iterator[Message]:
        """Yield the unconfirmed messages of a channel whose numbers are above `after`."""
        items = self.messages.items_from(_place(key, after + 1))
        for _, message in takewhile(lambda item: item[0].startswith(f"{key}\0"), items):
            yield Message(*message)

    def append(
        self, kind: str, target: GroupId | str, payload: bytes, at: ApplyContext
    ) -> tuple[str, int]:
        """Add a message, and return the key of its channel and its number."""
        key, stamp = key_of(kind, target), f"{at.index}@{at.time:.3f}"
        channel = self.channel(key) or Channel(kind, target, stamp)
        number, mark = channel.sent[0] + 1, crc32(stamp.encode(), channel.sent[1])
        self.outgoing[key] = tuple(channel._replace(sent=(number, mark)))
        self.messages[_place(key, number)] = number, mark, at.time, payload
        self._count(key, 1, payload)
        self._touch(key)
        return key, number

    def amend(self, key: str, number: int, payload: bytes) -> None:
        """Replace the payload of a message. Its target may have accepted the earlier one."""
        message = Message(*self.messages[_place(key, number)])
        self.messages[_place(key, number)] = tuple(message._replace(payload=payload))
        self._count(key, -1, message.payload)
        self._count(key, 1, payload)

    def has_sent(self, key: str, position: Position) -> bool:
        """Whether a target's position is the confirmed one or that of an unconfirmed message."""
        channel, message = self.channel(key), self.messages.get(_place(key, position.number))
        return (channel is not None and channel.confirmed == position) or (
            message is not None and message[:2] == position
        )

    def confirm(self, key: str, birth: str, position: Position, target_id: GroupId) -> None:
        """Drop the messages that the target has accepted."""
        channel = self.channel(key)
        if channel is None or channel.birth != birth or not self.has_sent(key, position):
            return
        for number in range(channel.confirmed[0] + 1, position.number + 1):
            self._count(key, -1, self.messages.pop(_place(key, number))[3])
        self.outgoing[key] = tuple(channel._replace(confirmed=(*position,), target_id=target_id))

    def close(self, key: str) -> list[Message]:
        """Remove a channel, and return its unconfirmed messages. The next one starts a new one."""
        messages = [*self.pending(key)]
        for message in messages:
            del self.messages[_place(key, message.number)]
            self._count(key, -1, message.payload)
        del self.outgoing[key]
        self._touch(key)
        return messages

    def _count(self, key: str, sign: int, payload: bytes) -> None:
        """Add a message to the backlog, or subtract it."""
        if key.startswith(USER):
            self.backlog += sign
            _, call, handler = decode_value(payload)
            self.backlog_bytes += sign * (size_of(call) + size_of(handler or b""))
            self._index(key, sign, call, handler)

    def _index(self, key: str, sign: int, call: bytes, handler: bytes | None) -> None:
        self._commands.count(key, call, sign)
        if handler is not None:
            self._commands.count(OWN, handler, sign)

    # --- at the target ----------------------------------------------------------------------------

    def accepted(self, source: GroupId, birth: str, key: str) -> Position:
        return Position(*self.incoming.get(f"{source} {birth} {key}", ()))

    def accept(self, source: GroupId, birth: str, key: str, position: Position) -> None:
        self.incoming[f"{source} {birth} {key}"] = position.number, position.mark
