"""Everything that a `TcpTransport` holds for one peer: two lanes, and the connections for
snapshots.

How it works:

- A `Sender` keeps one lane open: it dials, introduces this node, writes until the connection ends,
  waits, and dials again.
- Each failure doubles the wait, up to a limit. Each wait is shortened at random, by up to a half,
  so that nodes which lost the same peer at the same moment do not all dial it again at the same
  moment.
- A peer may have several addresses. After a failed attempt the next one is dialled, in turn. The
  handshake tells whether the right node is there.
- A peer that is in no group of this node is dialled every half minute once it is gone
  (`Receiver.is_needed`).
- The wait starts again at `backoff_min` only after a connection that lasted for `backoff_max`, or
  when the node calls `retry_now` because it has just met a peer that was away. So a peer that
  refuses, or that accepts a connection and closes it at once, is dialled no more often than a peer
  that is away.
- `retry_now` ends a wait at most once a second: a restless peer is met again and again.
- Each stream of a snapshot has a connection of its own, so its pieces arrive in order. The number
  of these connections is bounded. The caller's task sends its pieces itself, and waits until the
  connection has taken them. No piece is queued here.
- A loss is often noticed inside a verb, and so inside the turn of the very driver that must hear of
  it. `Incidents` notes the loss there, and reports it from a task of its own.

The file has, in this order: `Backoff`, `Sender`, `SnapshotConnections`, `Peer` (all of these
together) and `Incidents`.
"""

from __future__ import annotations

import logging
import math
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Final, TypeAlias

import trio

from .._errors import TransportError
from .._types import NodeId
from .._wakeup import Wakeup
from ..observe import Repeats
from ..wire import encode_frame
from ._config import Address, AnyAddress, TcpTransportConfig
from ._connection import OutgoingConnection
from ._contract import Identity, LaneCounters, PeerStatistics, Receiver, SendPiece
from ._handshake import APPEND, CONTROL, SNAPSHOT, introduce
from ._outbox import Outbox, Overflow, SendRound
from ._tls import TlsError, TlsStream

logger = logging.getLogger("trioraft.transport")

_REST_SECONDS: Final = 30.0
"""The longest wait between attempts to reach a peer that is gone and that no group needs."""

_TRIES: Final = 8
"""Attempts before a peer that no group needs counts as gone. It may just be starting."""

RETRY_SECONDS: Final = 1.0
"""The shortest time between two waits that end early."""


class Backoff:
    """How long to wait before a peer is dialled again."""

    def __init__(self, low: float, high: float, random: random.Random) -> None:
        self._low, self._high, self._random = low, high, random
        self._next = low
        self._wait = trio.CancelScope()
        self._next_retry = -math.inf

    def reset(self) -> None:
        """Start again from the shortest wait."""
        self._next = self._low

    def draw(self) -> float:
        """Return the next wait in seconds. Each call counts as a failure."""
        limit, self._next = self._next, min(self._next * 2, self._high)
        return limit * self._random.uniform(0.5, 1.0)

    async def wait(self) -> bool:
        """Wait for one drawn time, or until `retry_now` ends the wait. Return False if it did."""
        return await self._wait_for(self.draw())

    async def rest(self) -> None:
        """Wait for a long time, or until `retry_now` ends the wait."""
        await self._wait_for(_REST_SECONDS * self._random.uniform(0.5, 1.0))

    async def _wait_for(self, seconds: float) -> bool:
        end = trio.current_time() + seconds
        with trio.CancelScope(deadline=end) as self._wait:
            await trio.sleep_forever()
        return trio.current_time() >= end

    def retry_now(self, *, anew: bool) -> None:
        """End the present wait, now or `RETRY_SECONDS` after the last call that did so.

        Args:
            anew: start again from the shortest wait, unless that was done so lately.
        """
        now = trio.current_time()
        if now < self._next_retry:
            self._wait.deadline = min(self._wait.deadline, self._next_retry)
            return
        self._next_retry = now + RETRY_SECONDS
        self._wait.deadline = now
        if anew:
            self.reset()


OpenStream: TypeAlias = Callable[[Address], Awaitable[trio.abc.Stream]]
"""Open a stream to a ``host:port``: plain TCP by default. Raises OSError if the peer cannot be
reached.
"""

OpenAny: TypeAlias = Callable[[AnyAddress], Awaitable[trio.abc.Stream]]
"""The same for an address of any form."""


class Sender:
    """Keeps one lane of one peer open, and writes what is in its outbox."""

    def __init__(
        self,
        peer: NodeId,
        lane: str,
        addresses: Sequence[AnyAddress],
        outbox: Outbox,
        *,
        config: TcpTransportConfig,
        open_stream: OpenAny,
        backoff: Backoff,
        repeats: Repeats,
    ) -> None:
        self.peer, self.lane, self.outbox = peer, lane, outbox
        self.counters = LaneCounters()
        self._addresses, self.address = addresses, addresses[0]
        self._has_missed = False  # the last attempt did not reach the peer
        self._tries = _TRIES
        self._config, self._open_stream, self._backoff = config, open_stream, backoff
        self._attempt = trio.CancelScope()
        self._was_turned_away = False
        self._repeats = repeats
        self._is_open_in_log = False  # the latest record of this lane says that it is open

    async def run(self, me: Identity, receiver: Receiver) -> None:
        """Keep the lane open until cancelled."""
        while True:
            with trio.CancelScope() as self._attempt:
                await self._run_once(me, receiver)
                is_due = await self._backoff.wait()
                # NB: this is asked after the wait. The peer may have left its last group meanwhile.
                if is_due and self._tries <= 0 and not receiver.is_needed(self.peer):
                    await self._backoff.rest()

    def move(self, addresses: Sequence[AnyAddress]) -> None:
        """The peer has other addresses now. Unless the first of them is in use already, close the
        connection or give up the attempt, and dial that address at once.
        """
        self._addresses = addresses
        if self.address == addresses[0]:
            return
        self.address = addresses[0]
        self._has_missed = self._was_turned_away = False
        self._tries = _TRIES
        self._backoff.reset()
        self.stop()

    def stop(self) -> None:
        """End the connection or the attempt. What waits is dropped at once, before the writer hears
        of it.
        """
        self.outbox.shut()
        self._attempt.cancel()

    def retry_now(self) -> None:
        """End a wait. If the peer has just refused this node, or ended a connection soon, the
        following waits stay long: that the peer runs does not mean that it accepts this node.
        """
        self._tries = _TRIES
        self._backoff.retry_now(anew=not self._was_turned_away)

    async def _run_once(self, me: Identity, receiver: Receiver) -> None:
        try:
            stream = await self.open(me, receiver)
        except TransportError as error:
            self._ended(f"{error.kind}: {error}")
            self._was_turned_away = error.kind not in ("away", "timeout")
            self._tries -= 1
            return
        try:
            await self._write(stream, me, receiver)
        finally:
            self.outbox.shut()
            self._tries = 0

    async def open(self, me: Identity, receiver: Receiver) -> trio.abc.Stream:
        """Dial the peer and introduce this node.

        Raises:
            TransportError: ``away``, ``timeout``, or a refusal of either side.
        """
        self.counters.attempts += 1
        if self._has_missed:
            following = self._addresses.index(self.address) + 1
            self.address = self._addresses[following % len(self._addresses)]
        self._has_missed = True
        try:
            with trio.fail_after(self._config.connect_timeout):
                stream = await self._open_stream(self.address)
                try:
                    await introduce(stream, me, self.peer, self.lane, receiver)
                except BaseException:
                    await trio.aclose_forcefully(stream)  # noqa: ASYNC102  # waits for nothing
                    raise
                self._has_missed = False
                return stream
        except trio.TooSlowError as error:
            raise TransportError(
                "timeout", self.peer, f"no handshake within {self._config.connect_timeout} s"
            ) from error
        except TlsError as error:
            raise TransportError(error.kind, self.peer, str(error)) from error
        except (OSError, UnicodeError, trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise TransportError(
                "away", self.peer, str(error) or "the connection broke during the handshake"
            ) from error

    async def _write(self, stream: trio.abc.Stream, me: Identity, receiver: Receiver) -> None:
        self.counters.connects += 1
        self.counters.is_encrypted = isinstance(stream, TlsStream)
        self.outbox.open(me.node_id)
        if not self._is_open_in_log:
            text = "the %s lane to node %d is open, at %s"
            logger.info(text, self.lane, self.peer, self.address)
            self._is_open_in_log = True
        receiver.connected(self.peer)
        opened = trio.current_time()
        connection = OutgoingConnection(stream, self.outbox, self._config, self.counters)
        self._ended(await connection.run())
        self._was_turned_away = trio.current_time() - opened < self._config.backoff_max
        if not self._was_turned_away:
            self._backoff.reset()

    def _ended(self, reason: str) -> None:
        self.counters.last_refusal = reason
        subject = f"{reason.partition(':')[0]} {self.peer} {self.lane}"
        text = "the %s lane to node %d at %s is not open: %s"
        about = self.lane, self.peer, self.address, reason
        if self._repeats.log(logger, logging.WARNING, subject, text, *about):
            self._is_open_in_log = False


class SnapshotConnections:
    """The connections over which snapshots are sent to one peer: one for each stream."""

    def __init__(
        self,
        peer: NodeId,
        open_stream: Callable[[], Awaitable[trio.abc.Stream]],
        *,
        config: TcpTransportConfig,
        counters: LaneCounters,
    ) -> None:
        self._peer, self._open_stream, self._config = peer, open_stream, config
        self._counters = counters
        self._places = trio.CapacityLimiter(config.max_connections_per_addr - 2)
        self._scopes: set[trio.CancelScope] = set()

    @asynccontextmanager
    async def open(self) -> AsyncIterator[SendPiece]:
        """See `MultiplexedTransport.send_install_snapshot`. Waits while all places are taken."""
        async with self._places:
            with trio.CancelScope() as scope:
                self._scopes.add(scope)
                try:
                    stream = await self._open_stream()
                    try:
                        yield partial(self._send, stream)
                    finally:
                        # NB: what was sent before still arrives.
                        await trio.aclose_forcefully(stream)  # noqa: ASYNC102  # waits for nothing
                finally:
                    self._scopes.discard(scope)
            if scope.cancelled_caught:
                raise TransportError("moved", self._peer, "the peer was moved or removed")

    def close_all(self) -> None:
        """End the streams that are under way."""
        for scope in self._scopes:
            scope.cancel()

    async def _send(self, stream: trio.abc.Stream, data: bytes) -> None:
        if len(data) > self._config.frame_bytes_max:
            raise TransportError(
                "too-large",
                self._peer,
                f"a piece of {len(data)} bytes; at most {self._config.frame_bytes_max} go into a"
                " frame",
            )
        frame = encode_frame([data])
        try:
            with trio.fail_after(self._config.write_timeout):
                try:
                    await stream.send_all(frame)
                except BaseException:
                    # NB: the frame may have been cut, so nothing can follow it on this connection.
                    await trio.aclose_forcefully(stream)  # noqa: ASYNC102  # waits for nothing
                    raise
        except trio.TooSlowError as error:
            raise TransportError("write-timeout", self._peer, "the peer does not read") from error
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise TransportError("broken", self._peer, "the connection broke") from error
        self._counters.frames_sent += 1
        self._counters.bytes_sent += len(frame)


class Peer:
    """Both lanes of one peer and its connections for snapshots, as one object."""

    def __init__(
        self,
        node_id: NodeId,
        addresses: Sequence[AnyAddress],
        *,
        config: TcpTransportConfig,
        open_stream: OpenAny,
        random: random.Random,
        on_incident: Callable[[], None],
        send_round: SendRound,
        repeats: Repeats,
    ) -> None:
        self.node_id, self.addresses = node_id, addresses
        self._config, self._open_stream, self._random = config, open_stream, random
        self._on_incident, self._round, self._repeats = on_incident, send_round, repeats
        self.control = self._sender(CONTROL, Overflow.DROP_OLDEST)
        self.append = self._sender(APPEND, Overflow.DROP_NEWEST)
        # This sender dials and introduces the node as the lanes do, but only when a snapshot is
        # sent. Its outbox is never used.
        self._dialler = self._sender(SNAPSHOT, Overflow.DROP_NEWEST)
        self.snapshots = SnapshotConnections(
            node_id, self._open_snapshot, config=config, counters=self._dialler.counters
        )
        self._scope = trio.CancelScope()
        self._who: tuple[Identity, Receiver] | None = None

    def _sender(self, lane: str, overflow: Overflow) -> Sender:
        config = self._config
        outbox = Outbox(
            self.node_id,
            overflow,
            bytes_max=config.queue_bytes_max,
            messages_max=config.queue_messages_max,
            frame_bytes_max=config.frame_bytes_max,
            on_incident=self._on_incident,
            send_round=self._round,
            repeats=self._repeats,
        )
        backoff = Backoff(config.backoff_min, config.backoff_max, self._random)
        return Sender(
            self.node_id,
            lane,
            self.addresses,
            outbox,
            config=config,
            open_stream=self._open_stream,
            backoff=backoff,
            repeats=self._repeats,
        )

    async def run(self, me: Identity, receiver: Receiver) -> None:
        """Keep both lanes open until cancelled or closed."""
        self._who = me, receiver
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    for sender in (self.control, self.append):
                        name = f"{sender.lane} sender for node {self.node_id}"
                        nursery.start_soon(sender.run, me, receiver, name=name)
        finally:
            self._who = None
            self.snapshots.close_all()

    def move(self, addresses: Sequence[AnyAddress]) -> None:
        if addresses == self.addresses:
            return
        is_elsewhere = self._dialler.address != addresses[0]
        self.addresses = addresses
        for sender in (self.control, self.append, self._dialler):
            sender.move(addresses)
        if is_elsewhere:
            self.snapshots.close_all()

    def retry_now(self) -> None:
        self.control.retry_now()
        self.append.retry_now()

    def close(self) -> None:
        """End all connections and tasks of this peer, for good."""
        self.control.stop()
        self.append.stop()
        self._scope.cancel()

    async def _open_snapshot(self) -> trio.abc.Stream:
        if self._who is None:
            raise TransportError("not-serving", self.node_id, "the transport does not run")
        return await self._dialler.open(*self._who)

    def statistics(self) -> PeerStatistics:
        lanes = (self.control, self.append)
        counters = [sender.counters for sender in (*lanes, self._dialler)]
        return PeerStatistics(
            connected_lanes=sum(sender.outbox.is_open for sender in lanes),
            encrypted_lanes=sum(
                sender.outbox.is_open and sender.counters.is_encrypted for sender in lanes
            ),
            queued_messages=sum(sender.outbox.count for sender in lanes),
            queued_bytes=sum(sender.outbox.size for sender in lanes),
            dropped_messages=sum(sender.outbox.dropped for sender in lanes),
            replaced_pulses=self.control.outbox.replaced_pulses,
            messages_sent=sum(one.messages_sent for one in counters),
            frames_sent=sum(one.frames_sent for one in counters),
            bytes_sent=sum(one.bytes_sent for one in counters),
            frames_received=sum(one.frames_received for one in counters),
            bytes_received=sum(one.bytes_received for one in counters),
            attempts=sum(one.attempts for one in counters),
            connects=sum(one.connects for one in counters),
            last_refusal=self.control.counters.last_refusal or self.append.counters.last_refusal,
        )


class Incidents:
    """Reports losses to the receiver from a task of its own, and never from inside the verb that
    noticed the loss.
    """

    def __init__(self) -> None:
        self._peers: dict[NodeId, None] = {}
        self._wakeup = Wakeup()

    def note(self, peer: NodeId) -> None:
        """Remember that messages to this peer were lost."""
        self._peers[peer] = None
        self._wakeup.set()

    async def tell(self, unreachable: Callable[[NodeId], None]) -> None:
        """Report the noted peers until cancelled. Several incidents of one peer are reported as
        one.
        """
        while True:
            await self._wakeup.wait()
            peers, self._peers = self._peers, {}
            for peer in peers:
                unreachable(peer)
