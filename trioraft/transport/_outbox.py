"""The queue. Each lane of each peer has one `Outbox`. It is bounded in bytes and in messages, and
one task empties it.

- Messages are encoded when they are put, once. So their size is known, and one that cannot be sent
  costs no other one.
- While the lane is shut, only the newest pulse is kept. By the time the lane opens, a vote would be
  of an older term, and the core probes the follower instead of continuing where it was.
- On overflow the control lane drops its oldest message, because a newer vote supersedes it. The
  append lane drops the newest message, because the earlier ones are still a prefix that the
  follower can use.
- When more waits on the append lane than fits into one frame, the groups take turns, message by
  message (`FairQueue`). Messages of one group never overtake each other.
- A loss is reported once per *incident*. An incident begins with the first message lost. It ends
  when the lane is opened, or when the queue of an open lane has drained to half its limits.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from enum import Enum
from typing import Final

from .._errors import RaftError, WireError
from .._fairness import FairQueue
from .._types import GroupKey, NodeId
from .._wakeup import Wakeup
from ..core import AppendEntries
from ..observe import Repeats
from ..wire import (
    MESSAGES_START,
    Envelope,
    Pulse,
    encode_message,
)

logger = logging.getLogger("trioraft.transport")


class Overflow(Enum):
    """Which message is dropped when there is no room."""

    DROP_OLDEST = "oldest"
    DROP_NEWEST = "newest"


def _is_one_entry(envelope: Envelope) -> bool:
    """Return whether a message carries a single entry. No limit holds back such a message: the
    entry is in the log, perhaps from a leader with a higher limit, and followers need it.
    """
    message = envelope.message
    return type(message) is AppendEntries and len(message.entries) == 1


class SendRound:
    """The lanes of a node that got messages in the present round of turns. Their writers are woken
    once, at its end.
    """

    def __init__(self) -> None:
        self.is_under_way = False
        self._lanes: dict[Outbox, None] = {}

    def note(self, outbox: Outbox) -> None:
        """Remember a lane that has got a message in this round."""
        self._lanes[outbox] = None

    def end(self, *, at_once: bool) -> None:
        """End the round.

        Args:
            at_once: write without the writers' tasks, where that is possible.
        """
        self.is_under_way = False
        lanes, self._lanes = self._lanes, {}
        for outbox in lanes:
            if not (at_once and outbox.write_now()):
                outbox.news.set()


def _cannot() -> bool:
    return False


class Outbox:
    """The queue of one lane. The verbs put messages in; the lane's writer takes them out."""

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
            frame_bytes_max: a message that needs a larger frame is dropped even if there is room,
                unless it carries a single entry.
            on_incident: called synchronously when an incident begins, also from inside `put`.
        """
        self._source: NodeId = 0
        self._target = target
        self._drops_newest = overflow is Overflow.DROP_NEWEST
        self._bytes_max, self._messages_max = bytes_max, messages_max
        self._message_bytes_max = frame_bytes_max - len(MESSAGES_START)
        self._on_incident, self._round, self._repeats = on_incident, send_round, repeats
        self.queue: Final = FairQueue[GroupKey | None, tuple[bytes, bytes]]()
        """The messages that wait, with their number and their size."""
        self.pulse: Pulse | None = None
        """The pulse that waits."""
        self.news: Final = Wakeup()
        """Set when a message or a pulse is put, and by others that want the writer to wake."""
        self.write_now: Callable[[], bool] = _cannot
        """Writes what waits, without the writer's task. False: the task has to write."""
        self._in_incident = False
        self.is_open = False
        self.dropped = 0
        self.replaced_pulses = 0

    @property
    def has_room(self) -> bool:
        """True if the next message will most likely be kept. After an overflow this stays False
        until the incident is over.
        """
        queue = self.queue
        is_full = queue.size >= self._bytes_max or queue.count >= self._messages_max
        return self.is_open and not self._in_incident and not is_full

    # Called by the verbs.

    def put(self, envelopes: Sequence[Envelope]) -> None:
        """Queue messages in this order, as far as there is room."""
        if not self.is_open:
            self.lose(len(envelopes))
            return
        for envelope in envelopes:
            try:
                message = encode_message(envelope, self._source, self._target)
                size = len(message[0]) + len(message[1])
                if size > self._message_bytes_max and not _is_one_entry(envelope):
                    raise WireError(
                        f"{size} bytes do not fit into frame_bytes_max of the transport"
                    )
            except RaftError as error:
                self.refuse("message", error)
                self.lose(1)
                continue
            queue = self.queue
            # NB: nearly always there is room. So the test is written out, for each message.
            if (
                queue.size + size <= self._bytes_max and queue.count < self._messages_max
            ) or self._make_room(size):
                # NB: turns would mix up which message is the oldest. So the lane that drops the
                # oldest one has no turns: all its messages count as those of one group.
                queue.put(envelope.group if self._drops_newest else None, message, size)
        if self._round.is_under_way:
            self._round.note(self)
        else:
            self.news.set()

    def put_pulse(self, pulse: Pulse) -> None:
        """Queue a pulse in place of an earlier one. No line is lost with the replaced pulse: the
        lines of a pulse are all changes since the last acknowledged pulse.
        """
        if self.pulse is not None:
            self.replaced_pulses += 1
        self.pulse = pulse
        self.news.set()

    # Called by the lane's sender and its writer.

    def open(self, source: NodeId) -> None:
        """The lane has a connection from node `source`: accept messages from now on. This ends an
        incident.
        """
        self._source = source
        self.is_open = True
        self._in_incident = False

    def shut(self) -> None:
        """The connection is gone: drop all messages. Shutting an open lane is an incident, even if
        the queue is empty.
        """
        was_open, self.is_open = self.is_open, False
        lost = len(self.queue.take_all())
        if was_open:
            # NB: the frames that the connection had taken may be lost too, so this is an incident
            # even with an empty queue.
            self._in_incident = False
            self.lose(lost)

    def lose(self, count: int) -> None:
        """Count lost messages, and report them once per incident."""
        self.dropped += count
        if not self._in_incident:
            self._in_incident = True
            self._on_incident()

    def refuse(self, what: str, error: RaftError) -> None:
        """Log that a message or a pulse cannot be sent."""
        text = "a %s to node %d cannot be sent and is dropped: %s"
        subject = f"{what} {self._target}"
        self._repeats.log(logger, logging.ERROR, subject, text, what, self._target, error)

    def take_pulse(self) -> Pulse | None:
        """Remove the pulse and return it; None if there is none."""
        pulse, self.pulse = self.pulse, None
        return pulse

    def take(self, bytes_max: int) -> list[tuple[bytes, bytes]]:
        """Remove and return the messages for one frame: all that wait, up to `bytes_max`, and at
        least one message if there is any.
        """
        queue = self.queue
        taken = queue.take(bytes_max)
        if (
            self._in_incident
            and queue.size * 2 <= self._bytes_max
            and queue.count * 2 <= self._messages_max
        ):
            self._in_incident = False
        return taken

    def _make_room(self, size: int) -> bool:
        """Make room for a message of that size, if there is none. False: the message itself is to
        be dropped.
        """
        queue = self.queue
        # NB: an empty queue accepts any message: otherwise a message above the limit would never be
        # sent.
        while queue.count and (
            queue.size + size > self._bytes_max or queue.count >= self._messages_max
        ):
            self.lose(1)
            if self._drops_newest:
                return False
            queue.drop()
        return True
