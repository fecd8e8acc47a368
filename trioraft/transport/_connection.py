"""One connection that this node dialled, from the handshake to its end. The queue that it empties
and the handshake of both sides are here too.

**The queue.** Each lane of each peer has one `Outbox`. It is bounded in bytes and in messages, and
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

**The connection.**

- The dialling node says who it is and which node it wants. The accepting node answers who it is, or
  why it refuses. Nothing else is read from a connection before that, and at most `HELLO_BYTES_MAX`
  bytes are kept for it.
- Then one task writes frames, and another task reads the answers to pings. Only the writer ever
  writes, so a cancellation can cut a frame only together with its connection.
- All messages that wait become one frame, up to `batch_bytes_max`. So frames grow with the load,
  and no message waits for a frame to fill up.
- Messages of a small round (`SendRound`) leave without a step of the writer's task, if that task is
  idle and there is a socket, also below TLS. What the socket does not take is left to the task.
- Frames are encrypted when they are made (`TlsStream.seal`), and leave in that order.
- The reader asks for a ping `ping_interval` after the last answer, whether the connection is idle
  or busy. Without pings, small writes could vanish in the system's buffer for hours before this
  node notices that the peer is gone. If the answer does not come within `read_timeout` of the ping,
  the connection ends.

The parts, in this order: the queue (`Overflow`, `SendRound`, `Outbox`), the connection
(`OutgoingConnection`), and the handshake (`greet` and `introduce` for the dialling side; `judge`,
`judge_client` and `answer` for the accepting side).
"""

from __future__ import annotations

import logging
import math
import re
import socket as socket_module
from collections.abc import Awaitable, Callable, Sequence
from enum import Enum
from functools import partial
from itertools import chain
from typing import Final

import trio

from .._errors import RaftError, TransportError, WireError
from .._fairness import FairQueue
from .._types import GroupKey, NodeId
from .._wakeup import Wakeup
from ..core import AppendEntries
from ..observe import Repeats
from ..wire import (
    FRAME_HEADER_SIZE,
    HELLO_BYTES_MAX,
    MESSAGES_START,
    NO_STORE,
    PING,
    PONG,
    Envelope,
    FrameReader,
    Hello,
    ProtocolVersionError,
    Pulse,
    Welcome,
    decode_welcome,
    encode_frame,
    encode_hello,
    encode_message,
    encode_pulse,
    encode_welcome,
)
from ._config import TcpTransportConfig
from ._contract import Identity, LaneCounters, Receiver
from ._tls import PeerName, TlsError, TlsStream, distrust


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


logger = logging.getLogger("trioraft.transport")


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


_TEXT_MAX = 300


def printable(text: str) -> str:
    """Return a text from another node in a form that is fit for a log line: bounded, and without
    line breaks or control characters.
    """
    return "".join(letter if letter.isprintable() else "?" for letter in text[:_TEXT_MAX])


_PONG_BODY = PONG[FRAME_HEADER_SIZE:]
_ANSWER_BYTES_MAX = 1024
DEADLINE_SLACK = 1 / 8
"""A deadline that moves with each frame is set later than needed by this share of its timeout. So
the deadline is seldom moved.
"""
_CLOSED = "closed: the peer closed the connection"


class OutgoingConnection:
    """Writes the frames of one lane to a stream, and checks with pings that the peer answers."""

    def __init__(
        self,
        stream: trio.abc.Stream,
        outbox: Outbox,
        config: TcpTransportConfig,
        counters: LaneCounters,
    ) -> None:
        self._stream, self._outbox, self._config = stream, outbox, config
        self._seal: Callable[[bytes], bytes] | None = None
        self._below = stream
        if isinstance(stream, TlsStream):
            self._seal, self._below = stream.seal, stream.transport_stream
        self._counters = counters
        self._ping_wanted = False
        self._reason = "closed: by us"
        self._is_sending = False
        self._rest = b""  # of a frame that the socket did not take as a whole
        # NB: there is one scope per direction for the whole connection, and its deadline is moved
        # now and then. A scope for each frame would cost 13 us.
        self._stall = trio.CancelScope()
        self._silence = trio.CancelScope()

    async def run(self) -> str:
        """Write what is in the outbox until the connection ends, then close the stream.

        Returns: why the connection ended, as a kind, a colon and a text.
        """
        # NB: Trio's own `send` takes two steps of a task, and is the only public one. Without the
        # attribute, the writer's task does all the work. So it does for streams of other kinds,
        # which may encrypt by themselves.
        if type(self._below) is trio.SocketStream and hasattr(self._below.socket, "_sock"):
            self._outbox.write_now = partial(self._write_now, self._below.socket._sock)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._part, self._read_answers, nursery.cancel_scope)
                await self._part(self._write, nursery.cancel_scope)
        finally:
            self._outbox.write_now = _cannot
            await trio.aclose_forcefully(self._stream)
        return self._reason

    async def _part(self, part: Callable[[], Awaitable[str]], scope: trio.CancelScope) -> None:
        """Run the writer or the reader. The first of the two to end gives the reason, and cancels
        the other.
        """
        try:
            reason = await part()
        except TlsError as error:
            reason = f"{error.kind}: {error}"
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            reason = "broken: the connection broke"
        except WireError as error:
            reason = f"protocol: {error}"
        if not scope.cancel_called:
            self._reason = reason
            scope.cancel()

    async def _write(self) -> str:
        while True:
            with self._stall:
                await self._write_on()
            if self._is_sending:
                return "write-timeout: the peer does not read"
            # Nothing was being written: the deadline of an earlier frame passed while the writer
            # was idle.
            self._stall = trio.CancelScope()

    async def _write_on(self) -> None:
        outbox = self._outbox
        while True:
            if self._ping_wanted and not self._rest:
                self._ping_wanted = False
                self._silence.deadline = trio.current_time() + self._config.read_timeout
                await self._send(PING if self._seal is None else self._seal(PING))
            if not outbox.write_now():
                frame = self._rest or self._next_frame()
                if frame is not None:
                    await self._send(frame)
                    self._rest = b""
                    continue
            await outbox.news.wait()

    def _write_now(self, socket: socket_module.socket) -> bool:
        """Write the next frame, unless the writer's task is sending one. Return False if that task
        has to go on: more waits, or the connection broke.
        """
        if self._is_sending or self._rest:
            return False
        try:
            frame = self._next_frame()
        except trio.BrokenResourceError:
            return False
        if frame is None:
            return True
        try:
            sent = socket.send(frame)
        except OSError:
            sent = 0
        self._rest = frame[sent:]
        self._counters.frames_sent += not self._rest
        self._counters.bytes_sent += sent
        return not self._rest and not self._outbox.queue.count

    def _next_frame(self) -> bytes | None:
        """Return the next frame to write, or None if nothing waits. The pulse goes first, because
        the liveness of the nodes depends on it.
        """
        seal = self._seal
        pulse = self._outbox.take_pulse()
        if pulse is not None:
            try:
                frame = encode_frame([encode_pulse(pulse)])
                return frame if seal is None else seal(frame)
            except RaftError as error:
                self._outbox.refuse("pulse", error)
        messages = self._outbox.take(self._config.batch_bytes_max - len(MESSAGES_START))
        if not messages:
            return None
        self._counters.messages_sent += len(messages)
        frame = encode_frame([MESSAGES_START, *chain.from_iterable(messages)])
        return frame if seal is None else seal(frame)

    async def _send(self, frame: bytes) -> None:
        until = trio.current_time() + self._config.write_timeout
        if self._stall.deadline == math.inf or self._stall.deadline < until:
            self._stall.deadline = until + self._config.write_timeout * DEADLINE_SLACK
        self._is_sending = True
        await self._below.send_all(frame)
        self._is_sending = False
        self._counters.frames_sent += 1
        self._counters.bytes_sent += len(frame)

    async def _read_answers(self) -> str:
        answers = FrameReader(_ANSWER_BYTES_MAX)
        with self._silence:
            while True:
                with trio.move_on_after(self._config.ping_interval):
                    unasked = await self._stream.receive_some(_ANSWER_BYTES_MAX)
                    return "protocol: the peer talks without being asked" if unasked else _CLOSED
                self._ping_wanted = True
                self._outbox.news.set()
                body = await self._read_frame(answers)
                if body is None:
                    return _CLOSED
                if body != _PONG_BODY:
                    return "protocol: the answer to a ping is none"
                self._silence.deadline = math.inf
        return "read-timeout: a ping was not answered"

    async def _read_frame(self, answers: FrameReader) -> bytes | None:
        while (body := answers.next_frame()) is None:
            data = await self._stream.receive_some(_ANSWER_BYTES_MAX)
            if not data:
                return None
            self._counters.bytes_received += len(data)
            answers.feed(data)
        self._counters.frames_received += 1
        return bytes(body)


CONTROL, APPEND, SNAPSHOT = "control", "append", "snapshot"
_KIND = re.compile("[a-z][a-z-]{0,31}")


async def receive_greeting(stream: trio.abc.ReceiveStream, begun: bytes = b"") -> bytes:
    """Read the first frame of a connection and return its body.

    Args:
        begun: what was read of the connection already.

    Raises:
        WireError: what came is no valid frame, or is too large for a handshake.
        TransportError: ``closed``: the connection ended before the frame was whole.
    """
    reader = FrameReader(HELLO_BYTES_MAX)
    reader.feed(begun)
    while (body := reader.next_frame()) is None:
        data = await stream.receive_some(HELLO_BYTES_MAX)
        if not data:
            raise TransportError("closed", None, "the connection was closed during the handshake")
        reader.feed(data)
    return bytes(body)


async def greet(stream: trio.abc.Stream, hello: Hello) -> Welcome:
    """Say hello on a connection that was dialled, and return the answer.

    Raises:
        TransportError: the other side refused, or is no node; `kind` says why.
    """
    peer = hello.receiver or None
    try:
        await stream.send_all(encode_frame([encode_hello(hello)]))
        welcome = decode_welcome(await receive_greeting(stream))
    except ProtocolVersionError as error:
        raise TransportError("version", peer, str(error)) from error
    except WireError as error:
        raise TransportError(
            "protocol", peer, f"what answers there is no node of ours: {error}"
        ) from error
    if welcome.refusal is not None:
        raise TransportError(
            printable(welcome.refusal),
            peer,
            f"refused by the other side: {printable(welcome.detail)}",
        )
    return welcome


async def introduce(
    stream: trio.abc.Stream, me: Identity, peer: NodeId, lane: str, receiver: Receiver
) -> Identity:
    """Introduce this node on a connection that it dialled, and make sure that the right node
    answers.

    Raises:
        TransportError: the other side refused, or this side did; `kind` says why.
    """
    doubt = distrust(stream, me.cluster_id, peer)
    if doubt is not None:
        raise TransportError(doubt[0], peer, f"refused by us: {doubt[1]}")
    hello = Hello(
        cluster_id=me.cluster_id,
        sender=me.node_id,
        receiver=peer,
        store_id=me.store_id,
        incarnation=me.incarnation,
        lane=lane,
        settings=me.settings,
    )
    welcome = await greet(stream, hello)
    if welcome.sender != peer:
        raise TransportError("wrong-node", peer, f"node {welcome.sender} answers there")
    identity = Identity(
        me.cluster_id, welcome.sender, welcome.store_id, welcome.incarnation, welcome.settings
    )
    # NB: a snapshot is sent in its caller's task. When the transport ends, that task is cancelled
    # only here, and the receiver may be gone by now.
    await trio.lowlevel.checkpoint_if_cancelled()
    reason = receiver.check_peer(identity)
    if reason is not None:
        kind, text = split_reason(reason)
        raise TransportError(kind, peer, f"refused by us: {text}")
    return identity


def judge(hello: Hello, me: Identity, receiver: Receiver) -> tuple[str, str] | None:
    """Decide whether the sender of `hello` is accepted. Return None, or the kind and the text of
    the refusal.
    """
    if hello.cluster_id != me.cluster_id:
        return _other_cluster(hello)
    if hello.receiver != me.node_id:
        return _other_node(hello, me)
    if hello.sender == me.node_id:
        return "wrong-node", f"the caller says that it is node {me.node_id}, and so is this one"
    reason = receiver.check_peer(
        Identity(hello.cluster_id, hello.sender, hello.store_id, hello.incarnation, hello.settings)
    )
    return None if reason is None else split_reason(reason)


def judge_client(
    hello: Hello, me: Identity, who: PeerName | None, *, is_near: bool
) -> tuple[str, str] | None:
    """Decide whether a caller that is no node is accepted. Return as `judge` does.

    Args:
        who: the name in its certificate, if it has one.
        is_near: it is on this machine.
    """
    if who is not None and who.cluster != me.cluster_id:
        text = f"the certificate is that of {who}, and this node is of another cluster"
        return "wrong-cluster", text
    if not (hello.cluster_id or who or is_near):
        return "wrong-cluster", "a caller from another machine has to name the cluster"
    if hello.cluster_id not in ("", me.cluster_id):
        return _other_cluster(hello)
    return None if hello.receiver in (0, me.node_id) else _other_node(hello, me)


def _other_cluster(hello: Hello) -> tuple[str, str]:
    # NB: the refusal does not name this node's own cluster id, because anyone may ask.
    text = f"the caller is of cluster {printable(hello.cluster_id)!r}, and this node is not"
    return "wrong-cluster", text


def _other_node(hello: Hello, me: Identity) -> tuple[str, str]:
    return (
        "wrong-node",
        f"this is node {me.node_id}, and the caller wants node {hello.receiver}",
    )


async def answer(
    stream: trio.abc.SendStream, me: Identity, refusal: tuple[str, str] | None
) -> None:
    """Send the welcome: this node's identity, or the refusal. A refused caller does not learn the
    store id and the incarnation by which it could pass for this node elsewhere.
    """
    if refusal is None:
        welcome = Welcome(me.node_id, me.store_id, me.incarnation, settings=me.settings)
    else:
        welcome = Welcome(me.node_id, NO_STORE, 0, *refusal)
    await stream.send_all(encode_frame([encode_welcome(welcome)]))


def split_reason(reason: str) -> tuple[str, str]:
    """Split a reason into its kind and its text: ``wrong-store: node 2 was another one``. A reason
    without a valid kind gets the kind ``refused``.
    """
    kind, _, text = reason.partition(":")
    return (kind, text.strip() or reason) if _KIND.fullmatch(kind) else ("refused", reason)
