"""The outgoing connections to one peer: control, append and snapshots.

- A `Sender` keeps one connection open: it dials, performs the handshake, writes until the
  connection ends, backs off and dials again. After a failed attempt it tries the peer's next
  address.
- Each failure doubles the delay, up to `backoff_max`. Jitter shortens it by up to half, so that
  nodes which lost the same peer do not redial in lockstep.
- The delay resets only after a connection has lasted `backoff_max`, or on `retry_now`. So a peer
  that rejects or immediately closes connections is dialled no more often than one that is down.
- `retry_now` takes effect at most once per second, in case a peer is flapping.
- An unreachable peer that shares no group with this node is dialled about every 30 seconds.
- Each snapshot has a dedicated connection, which keeps its pieces in order. The caller's task
  writes the pieces itself; nothing is queued.
- Loss is often detected inside a send method, during a step of the very group that must be told.
  `LossReporter` therefore reports it later, from a separate task.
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

_UNNEEDED_PEER_SECONDS: Final = 30.0
"""The longest delay between attempts to reach a peer that no group needs."""

_TRIES: Final = 8
"""Failed attempts before an unneeded peer gets the long delay. It may just be starting."""

RETRY_SECONDS: Final = 1.0
"""The minimum interval between two early retries."""


class Backoff:
    """Exponential backoff with jitter."""

    def __init__(self, low: float, high: float, random: random.Random) -> None:
        self._low, self._high, self._random = low, high, random
        self._next = low
        self._wait = trio.CancelScope()
        self._next_retry = -math.inf

    def reset(self) -> None:
        """Return to the shortest delay."""
        self._next = self._low

    def draw(self) -> float:
        """Return the next delay in seconds. Each call counts as a failure."""
        limit, self._next = self._next, min(self._next * 2, self._high)
        return limit * self._random.uniform(0.5, 1.0)

    async def wait(self) -> bool:
        """Sleep for the next delay. Return False if `retry_now` cut it short."""
        return await self._wait_for(self.draw())

    async def rest(self) -> None:
        """Sleep for the long delay of an unneeded peer, or until `retry_now`."""
        await self._wait_for(_UNNEEDED_PEER_SECONDS * self._random.uniform(0.5, 1.0))

    async def _wait_for(self, seconds: float) -> bool:
        end = trio.current_time() + seconds
        with trio.CancelScope(deadline=end) as self._wait:
            await trio.sleep_forever()
        return trio.current_time() >= end

    def retry_now(self, *, reset: bool) -> None:
        """End the current delay, but no sooner than `RETRY_SECONDS` after the last early retry.

        Args:
            reset: also reset the backoff, unless this call is rate-limited.
        """
        now = trio.current_time()
        if now < self._next_retry:
            self._wait.deadline = min(self._wait.deadline, self._next_retry)
            return
        self._next_retry = now + RETRY_SECONDS
        self._wait.deadline = now
        if reset:
            self.reset()


OpenStream: TypeAlias = Callable[[Address], Awaitable[trio.abc.Stream]]
"""Open a stream to a ``host:port``: plain TCP by default. Raises OSError if the peer cannot be
reached.
"""

OpenAny: TypeAlias = Callable[[AnyAddress], Awaitable[trio.abc.Stream]]
"""Like `OpenStream`, but also for Unix sockets."""


class Sender:
    """Keeps one connection to a peer open, and writes its outbox to it."""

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
        self._last_attempt_failed = False  # the last attempt failed
        self._tries = _TRIES
        self._config, self._open_stream, self._backoff = config, open_stream, backoff
        self._attempt = trio.CancelScope()
        self._was_rejected = False
        self._repeats = repeats
        self._is_open_in_log = False  # the latest log line reports it as open

    async def run(self, me: Identity, receiver: Receiver) -> None:
        """Keep the connection open until cancelled."""
        while True:
            with trio.CancelScope() as self._attempt:
                await self._run_once(me, receiver)
                is_due = await self._backoff.wait()
                # NB: checked after the delay, during which the peer may have left its last group.
                if is_due and self._tries <= 0 and not receiver.is_needed(self.peer):
                    await self._backoff.rest()

    def move(self, addresses: Sequence[AnyAddress]) -> None:
        """Change the peer's addresses. Unless the first is already in use, abandon the connection
        or attempt and dial that address immediately.
        """
        self._addresses = addresses
        if self.address == addresses[0]:
            return
        self.address = addresses[0]
        self._last_attempt_failed = self._was_rejected = False
        self._tries = _TRIES
        self._backoff.reset()
        self.stop()

    def stop(self) -> None:
        """Abandon the connection or attempt. Queued messages are dropped immediately."""
        self.outbox.shut()
        self._attempt.cancel()

    def retry_now(self) -> None:
        """End the current delay. If the peer recently rejected this node or closed a connection
        early, keep the backoff: a running peer does not necessarily accept us.
        """
        self._tries = _TRIES
        self._backoff.retry_now(reset=not self._was_rejected)

    async def _run_once(self, me: Identity, receiver: Receiver) -> None:
        try:
            stream = await self.open(me, receiver)
        except TransportError as error:
            self._ended(f"{error.kind}: {error}")
            self._was_rejected = error.kind not in ("away", "timeout")
            self._tries -= 1
            return
        try:
            await self._write(stream, me, receiver)
        finally:
            self.outbox.shut()
            self._tries = 0

    async def open(self, me: Identity, receiver: Receiver) -> trio.abc.Stream:
        """Dial the peer and perform the handshake.

        Raises:
            TransportError: ``away``, ``timeout``, or a rejection by either side.
        """
        self.counters.attempts += 1
        if self._last_attempt_failed:
            following = self._addresses.index(self.address) + 1
            self.address = self._addresses[following % len(self._addresses)]
        self._last_attempt_failed = True
        try:
            with trio.fail_after(self._config.connect_timeout):
                stream = await self._open_stream(self.address)
                try:
                    await introduce(stream, me, self.peer, self.lane, receiver)
                except BaseException:
                    await trio.aclose_forcefully(stream)  # noqa: ASYNC102  # waits for nothing
                    raise
                self._last_attempt_failed = False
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
            text = "the %s connection to node %d is open, at %s"
            logger.info(text, self.lane, self.peer, self.address)
            self._is_open_in_log = True
        receiver.connected(self.peer)
        opened = trio.current_time()
        connection = OutgoingConnection(stream, self.outbox, self._config, self.counters)
        self._ended(await connection.run())
        self._was_rejected = trio.current_time() - opened < self._config.backoff_max
        if not self._was_rejected:
            self._backoff.reset()

    def _ended(self, reason: str) -> None:
        self.counters.last_refusal = reason
        subject = f"{reason.partition(':')[0]} {self.peer} {self.lane}"
        text = "the %s connection to node %d at %s is down: %s"
        about = self.lane, self.peer, self.address, reason
        if self._repeats.log(logger, logging.WARNING, subject, text, *about):
            self._is_open_in_log = False


class SnapshotConnections:
    """The snapshot connections to one peer, one per transfer."""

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
        self._slots = trio.CapacityLimiter(config.max_connections_per_addr - 2)
        self._scopes: set[trio.CancelScope] = set()

    @asynccontextmanager
    async def open(self) -> AsyncIterator[SendPiece]:
        """See `MultiplexedTransport.send_install_snapshot`. Waits for a free connection slot."""
        async with self._slots:
            with trio.CancelScope() as scope:
                self._scopes.add(scope)
                try:
                    stream = await self._open_stream()
                    try:
                        yield partial(self._send, stream)
                    finally:
                        # NB: data that was already written still arrives.
                        await trio.aclose_forcefully(stream)  # noqa: ASYNC102  # waits for nothing
                finally:
                    self._scopes.discard(scope)
            if scope.cancelled_caught:
                raise TransportError("moved", self._peer, "the peer was moved or removed")

    def close_all(self) -> None:
        """Abort all transfers in progress."""
        for scope in self._scopes:
            scope.cancel()

    async def _send(self, stream: trio.abc.Stream, data: bytes) -> None:
        if len(data) > self._config.frame_bytes_max:
            raise TransportError(
                "too-large",
                self._peer,
                (
                    f"a snapshot piece of {len(data)} bytes exceeds the frame limit of"
                    f" {self._config.frame_bytes_max}"
                ),
            )
        frame = encode_frame([data])
        try:
            with trio.fail_after(self._config.write_timeout):
                try:
                    await stream.send_all(frame)
                except BaseException:
                    # NB: the frame may be incomplete, so the connection is unusable.
                    await trio.aclose_forcefully(stream)  # noqa: ASYNC102  # waits for nothing
                    raise
        except trio.TooSlowError as error:
            raise TransportError("write-timeout", self._peer, "the peer does not read") from error
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise TransportError("broken", self._peer, "the connection broke") from error
        self._counters.frames_sent += 1
        self._counters.bytes_sent += len(frame)


class Peer:
    """All outgoing connections to one peer."""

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
        # This sender is used only to dial snapshot connections. Its outbox stays empty.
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
        """Keep the control and append connections open until cancelled or closed."""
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
        """Permanently close all connections to this peer and stop its tasks."""
        self.control.stop()
        self.append.stop()
        self._scope.cancel()

    async def _open_snapshot(self) -> trio.abc.Stream:
        if self._who is None:
            raise TransportError("not-serving", self.node_id, "the transport is not running")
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


class LossReporter:
    """Reports message loss to the receiver from a separate task, never from a send method."""

    def __init__(self) -> None:
        self._peers: dict[NodeId, None] = {}
        self._wakeup = Wakeup()

    def note(self, peer: NodeId) -> None:
        """Remember that messages to this peer were lost."""
        self._peers[peer] = None
        self._wakeup.set()

    async def tell(self, unreachable: Callable[[NodeId], None]) -> None:
        """Report losses until cancelled. Pending incidents of one peer are merged."""
        while True:
            await self._wakeup.wait()
            peers, self._peers = self._peers, {}
            for peer in peers:
                unreachable(peer)
