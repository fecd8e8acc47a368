"""The send queue of one connection: a bounded memory channel from the groups to a sender task.

The transport's send methods encode messages and collect them into a batch. At the end of a
scheduler round (or immediately, outside a round) the batch is sent through the channel as one item.
The sender task (`OutgoingConnection`) receives all waiting batches and merges them into frames.
Messages that do not fit into the next frame stay in its backlog, where groups are served
round-robin. Messages of one group are never reordered.

- Producers never block, because one slow peer must not stall the scheduler. The byte and message
  limits cover the current batch, the channel and the backlog together.
- On overflow the control connection drops its oldest message, which a newer vote supersedes. The
  append connection drops the newest, so the follower still receives a usable prefix.
- The channel lives as long as the connection. While the peer is disconnected only the latest node
  heartbeat is kept: votes would be stale by then, and the leader probes a follower that returns.
- A node heartbeat replaces an unsent one, so it has a slot of its own beside the channel.
- Loss is reported once per *incident*. An incident starts with the first lost message and ends when
  the connection reopens or the queue drains to half its limits.

A nearly idle node skips the channel and writes the batch straight to the socket (`SendRound.end`),
because a task switch would be a large part of its latency.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from enum import Enum
from typing import TypeAlias

import trio

from .._errors import RaftError, WireError
from .._fairness import FairQueue
from .._types import GroupKey, NodeId
from ..core import AppendEntries
from ..observe import Repeats
from ..wire import MESSAGES_START, Envelope, Pulse, encode_message

logger = logging.getLogger("trioraft.transport")

_Encoded: TypeAlias = tuple[bytes, bytes]
_Batch: TypeAlias = list[tuple[GroupKey | None, _Encoded, int]]
"""Encoded messages, each with its group and its size in bytes."""


class Overflow(Enum):
    """Which message a full queue drops."""

    DROP_OLDEST = "oldest"
    DROP_NEWEST = "newest"


def _is_one_entry(envelope: Envelope) -> bool:
    """Return whether the message carries exactly one log entry.

    Such messages are exempt from the frame limit: the entry may have been written under a higher
    limit, and followers cannot catch up without it.
    """
    message = envelope.message
    return type(message) is AppendEntries and len(message.entries) == 1


def cannot_write() -> bool:
    """Stand in for `Outbox.write_now` while there is no socket to write to directly."""
    return False


class SendRound:
    """Tracks the outboxes that received messages in this scheduler round, to flush each once."""

    def __init__(self) -> None:
        self.is_active = False
        self._outboxes: dict[Outbox, None] = {}

    def add(self, outbox: Outbox) -> None:
        self._outboxes[outbox] = None

    def end(self, *, at_once: bool) -> None:
        """Flush the outboxes.

        Args:
            at_once: write directly to the sockets where possible, bypassing the channels.
        """
        self.is_active = False
        outboxes, self._outboxes = self._outboxes, {}
        for outbox in outboxes:
            if not (at_once and outbox.write_now()):
                outbox.flush()


class Outbox:
    """The send queue of one connection. It owns both ends of the channel, from `open` to `shut`."""

    _send: trio.MemorySendChannel[_Batch]
    _receive: trio.MemoryReceiveChannel[_Batch]

    def __init__(
        self,
        target: NodeId,
        overflow: Overflow,
        *,
        bytes_max: int,
        messages_max: int,
        frame_bytes_max: int,
        on_incident: Callable[[], None],
        send_round: SendRound,
        repeats: Repeats,
    ) -> None:
        """
        Args:
            frame_bytes_max: a message that needs a larger frame is dropped, unless it carries a
                single entry.
            on_incident: called synchronously when an incident starts, possibly from inside `put`.
        """
        self._source: NodeId = 0
        self._target = target
        self._drops_newest = overflow is Overflow.DROP_NEWEST
        self._bytes_max, self._messages_max = bytes_max, messages_max
        self._message_bytes_max = frame_bytes_max - len(MESSAGES_START)
        self._on_incident, self._round, self._repeats = on_incident, send_round, repeats
        self._batch: _Batch = []
        self._backlog = FairQueue[GroupKey | None, _Encoded]()
        self._is_sender_waiting = False
        # Trio gives an item directly to a waiting receiver. Until that task runs, the batch is out
        # of the channel's buffer, but it still holds the oldest messages.
        self._handed_over: _Batch = []
        self._in_incident = False
        self.count = 0
        """Messages in the current batch, the channel and the backlog."""
        self.size = 0
        """Their total size in bytes."""
        self.pulse: Pulse | None = None
        """The unsent node heartbeat."""
        self.write_now: Callable[[], bool] = cannot_write
        """Writes the next frame directly to the socket. Returns False if work remains for the
        sender task.
        """
        self.is_open = False
        self.dropped = 0
        self.replaced_pulses = 0

    def open(self, source: NodeId) -> None:
        """Start accepting messages for a new connection from node `source`. Ends an incident."""
        # A batch has at least one message, so the message limit is reached before the channel is
        # full. The extra slot is for the empty batch that `wake` sends.
        self._send, self._receive = trio.open_memory_channel[_Batch](self._messages_max + 1)
        self._source = source
        self.is_open = True
        self._in_incident = False

    def shut(self) -> None:
        """Close the channel and drop all queued messages. Does nothing if already shut."""
        if not self.is_open:
            return
        self._collect()
        self._send.close()
        self._receive.close()
        self.is_open = self._is_sender_waiting = False
        self.count = self.size = 0
        # NB: frames that were already written may be lost too, so this is an incident even if the
        # queue was empty.
        self._in_incident = False
        self.lose(len(self._backlog.take_all()))

    def lose(self, count: int) -> None:
        """Count lost messages, and report the loss once per incident."""
        self.dropped += count
        if not self._in_incident:
            self._in_incident = True
            self._on_incident()

    def log_unsendable(self, what: str, error: RaftError) -> None:
        text = "dropping a %s to node %d that cannot be sent: %s"
        subject = f"{what} {self._target}"
        self._repeats.log(logger, logging.ERROR, subject, text, what, self._target, error)

    # The producer side.

    @property
    def has_room(self) -> bool:
        """Whether the next message is likely to be accepted. False until an incident has ended."""
        is_full = self.size >= self._bytes_max or self.count >= self._messages_max
        return self.is_open and not self._in_incident and not is_full

    def put(self, envelopes: Sequence[Envelope]) -> None:
        """Encode messages and queue them in order, applying the overflow policy."""
        if not self.is_open:
            self.lose(len(envelopes))
            return
        for envelope in envelopes:
            try:
                message = encode_message(envelope, self._source, self._target)
                size = len(message[0]) + len(message[1])
                if size > self._message_bytes_max and not _is_one_entry(envelope):
                    raise WireError(f"{size} bytes exceed the transport's frame_bytes_max")
            except RaftError as error:
                self.log_unsendable("message", error)
                self.lose(1)
                continue
            # NB: the common case is tested inline, to save a call per message.
            if (
                self.size + size <= self._bytes_max and self.count < self._messages_max
            ) or self._make_room(size):
                # NB: round-robin would lose track of the oldest message, so a queue that drops the
                # oldest treats all messages as one group.
                self._batch.append((envelope.group if self._drops_newest else None, message, size))
                self.size += size
                self.count += 1
        if self._round.is_active:
            self._round.add(self)
        else:
            self.flush()

    def _make_room(self, size: int) -> bool:
        """Make room for a message of `size` bytes. Return False if it must be dropped instead."""
        # NB: an empty queue accepts any message, or one above the byte limit could never be sent.
        while self.count and (
            self.size + size > self._bytes_max or self.count >= self._messages_max
        ):
            self.lose(1)
            if self._drops_newest:
                return False
            self._collect()
            self._backlog.drop()
            self.count, self.size = self._backlog.count, self._backlog.size
        return True

    def put_pulse(self, pulse: Pulse) -> None:
        """Queue a node heartbeat, replacing an unsent one.

        Nothing is lost: each heartbeat repeats all changes since the last acknowledged one.
        """
        if self.pulse is not None:
            self.replaced_pulses += 1
        self.pulse = pulse
        self.wake()

    def flush(self) -> None:
        """Send the current batch through the channel. An empty one only wakes the sender task."""
        batch = self._batch
        if self._is_sender_waiting:
            self._is_sender_waiting, self._handed_over = False, batch
        elif not batch:
            return
        self._batch = []
        self._send.send_nowait(batch)

    def wake(self) -> None:
        """Wake the sender task for a heartbeat or a ping. A running task finds those itself."""
        if self._is_sender_waiting:
            self.flush()

    # The sender task's side.

    async def wait(self) -> None:
        """Wait for the next batch or a call of `wake`.

        Raises:
            trio.EndOfChannel: the outbox has been shut.
        """
        if not self.is_open:
            raise trio.EndOfChannel
        if self.count:
            await trio.lowlevel.checkpoint()
            return
        self._is_sender_waiting = True
        try:
            self._add_to_backlog(await self._receive.receive())
        finally:
            self._is_sender_waiting = False

    def take_pulse(self) -> Pulse | None:
        """Remove and return the unsent node heartbeat, if any."""
        pulse, self.pulse = self.pulse, None
        return pulse

    def take(self, bytes_max: int) -> list[_Encoded]:
        """Remove and return the messages for one frame: up to `bytes_max`, but at least one."""
        if not self.count:
            return []
        self._collect()
        taken = self._backlog.take(bytes_max)
        self.count, self.size = self._backlog.count, self._backlog.size
        if (
            self._in_incident
            and self.size * 2 <= self._bytes_max
            and self.count * 2 <= self._messages_max
        ):
            self._in_incident = False
        return taken

    def _collect(self) -> None:
        """Move all queued messages into the backlog, oldest first."""
        if self._handed_over:
            self._add_to_backlog(self._handed_over)
        while self._backlog.count + len(self._batch) < self.count:
            self._add_to_backlog(self._receive.receive_nowait())
        if self._batch:
            self._add_to_backlog(self._batch)

    def _add_to_backlog(self, batch: _Batch) -> None:
        self._backlog.extend(batch)
        batch.clear()  # so that a batch that was handed over is not added twice
