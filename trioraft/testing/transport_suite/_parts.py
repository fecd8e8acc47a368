"""Helpers for the transport suite: test messages, a recording receiver, and nodes that start and
stop.

`TransportSuiteBase` defines the hook that a user of the suite implements.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Any, Final, TypeAlias

import attrs
import trio

from ..._errors import TransportError
from ..._types import EntryId, GroupKey, Index, Member, NodeId, Term
from ...core import AppendEntries, Entry, EntryKind, RequestVote
from ...transport import (
    Acceptor,
    Identity,
    MultiplexedTransport,
    PeerStatistics,
    Receiver,
    ServedNode,
    SnapshotReceiver,
)
from ...wire import Envelope, Pulse
from ..storage_suite._parts import Suite, holds, needs, same


@attrs.frozen
class Endpoint:
    """One node's end of a transport."""

    transport: MultiplexedTransport
    acceptor: Acceptor | None = None
    """The listener, unless the transport listens itself."""
    address: str = ""
    """The node's address. Used only if there is no acceptor."""


class TransportSuiteBase(Suite, ABC):
    """The hook and settings through which the suite creates endpoints."""

    seconds: float = 10.0
    """The timeout for each wait in a test, in seconds on Trio's clock."""

    has_addresses: bool = True
    """Set this to False if the transport ignores the value of an address. That skips the tests of
    wrong and changing addresses.
    """

    @abstractmethod
    async def make_endpoint(self, node: ServedNode) -> Endpoint:
        """Return an endpoint for `node` that is not serving yet and can reach the test's other
        nodes.

        This is called again when a node restarts, and when a node moves while its first endpoint is
        still listening. Each call must therefore use a new address, unless the node's previous
        endpoint has stopped.

        Keep the transport's queues small, about a megabyte or a few hundred messages, because the
        tests fill them. Make its automatic reconnect delay longer than `seconds`.
        """


needs_addresses = needs(lambda suite: suite.has_addresses, "this transport ignores addresses")


CLUSTER_ID: Final = "suite"
CONNECTIONS: Final = 2
ROUND_TRIPS: Final = 50
"""After this many round trips, any other message in flight is assumed to have arrived. This avoids
depending on a clock.
"""

PeerCheck: TypeAlias = Callable[[Identity], str | None]


# --- test messages --------------------------------------------------------------------------------


def append(
    source: NodeId, target: NodeId, index: Index = 1, *, group: int = 7, size: int = 0
) -> Envelope:
    entry = Entry(index, 1, EntryKind.COMMAND, bytes(size))
    before = EntryId(min(1, index - 1), index - 1)
    return Envelope(
        GroupKey(group), AppendEntries(Member(source), Member(target), 1, before, 0, (entry,))
    )


def vote(source: NodeId, target: NodeId, term: Term = 1, *, group: int = 7) -> Envelope:
    return Envelope(
        GroupKey(group), RequestVote(Member(source), Member(target), term, EntryId(0, 0))
    )


def pulse(sequence: int, incarnation: int = 1) -> Pulse:
    return Pulse(incarnation, sequence, 0, 0, 0, 0)


def index_of(envelope: Envelope) -> Index:
    message = envelope.message
    return message.entries[0].index if isinstance(message, AppendEntries) else 0


def term_of(envelope: Envelope) -> Term:
    message = envelope.message
    return message.term if isinstance(message, RequestVote) else 0


# --- receivers ------------------------------------------------------------------------------------


@attrs.define
class Violations:
    """Collects contract violations that can occur at any point of a test."""

    method: str | None = None
    """The transport method that is currently executing."""
    faults: list[str] = attrs.Factory(list)


class RecordingReceiver:
    """A receiver that records its calls, and lets a test wait for them."""

    def __init__(self, watch: Violations, node_id: NodeId, seconds: float) -> None:
        self._watch, self._node_id, self._seconds = watch, node_id, seconds
        self.frames: list[tuple[NodeId, Sequence[Envelope]]] = []
        self.pulses: list[tuple[NodeId, Pulse]] = []
        self.lost: list[NodeId] = []
        """The peers for which `unreachable` was called."""
        self.opened: list[NodeId] = []
        """The peers for which `connected` was called."""
        self.checked: list[Identity] = []
        self.judge: PeerCheck = lambda peer: None
        self.is_over = False
        self._changed = trio.Event()

    @property
    def envelopes(self) -> list[Envelope]:
        return [envelope for _, envelopes in self.frames for envelope in envelopes]

    @property
    def sequences(self) -> list[int]:
        return [heard.sequence for _, heard in self.pulses]

    def check_peer(self, peer: Identity) -> str | None:
        self._record("check_peer")
        self.checked.append(peer)
        return self.judge(peer)

    def messages(self, peer: NodeId, envelopes: Sequence[Envelope]) -> None:
        self._record("messages")
        self.frames.append((peer, envelopes))

    def pulse(self, peer: NodeId, pulse: Pulse) -> None:
        self._record("pulse")
        self.pulses.append((peer, pulse))

    def unreachable(self, peer: NodeId) -> None:
        self._record("unreachable")
        self.lost.append(peer)

    def connected(self, peer: NodeId) -> None:
        self._record("connected")
        self.opened.append(peer)

    def is_needed(self, peer: NodeId) -> bool:
        return True

    def _record(self, what: str) -> None:
        if self._watch.method is not None:
            self._watch.faults.append(
                f"`{what}` of node {self._node_id} was called from inside `{self._watch.method}`"
            )
        if self.is_over:
            self._watch.faults.append(
                f"`{what}` of node {self._node_id} was called after its transport had ended"
            )
        self._changed.set()
        self._changed = trio.Event()

    async def wait(self, reached: Callable[[], bool], what: str) -> None:
        with trio.move_on_after(self._seconds):
            while not reached():
                await self._changed.wait()
            return
        raise AssertionError(f"{what}: timed out after {self._seconds} s")


class RecordingSnapshotReceiver(RecordingReceiver):
    """A receiver that also accepts snapshots. Each chunk blocks until `gate` returns."""

    def __init__(self, watch: Violations, node_id: NodeId, seconds: float) -> None:
        super().__init__(watch, node_id, seconds)
        self.chunks: list[tuple[NodeId, bytes]] = []
        """The chunks that were fully processed."""
        self.begun = 0
        self.gate: Callable[[], Awaitable[object]] = trio.lowlevel.checkpoint

    async def snapshot(self, peer: NodeId, data: bytes) -> None:
        self._record("snapshot")
        self.begun += 1
        await self.gate()
        self.chunks.append((peer, data))
        self._record("snapshot")


_: type[Receiver] = RecordingReceiver
_s: type[SnapshotReceiver] = RecordingSnapshotReceiver


# --- nodes ----------------------------------------------------------------------------------------


@attrs.define(eq=False)
class Node:
    """A node that consists only of a transport endpoint and a receiver."""

    identity: Identity
    receiver: RecordingReceiver
    watch: Violations
    service: None = None
    endpoint: Endpoint = attrs.field(init=False)
    address: str = ""
    scope: trio.CancelScope = attrs.Factory(trio.CancelScope)
    ended: trio.Event = attrs.Factory(trio.Event)

    @property
    def id(self) -> NodeId:
        return self.identity.node_id

    @contextmanager
    def calling(self, method: str) -> Iterator[None]:
        self.watch.method = method
        try:
            yield
        finally:
            self.watch.method = None

    async def wait_envelopes(self, count: int, what: str) -> None:
        """Wait until the node has received `count` messages in total."""
        await self.receiver.wait(lambda: len(self.receiver.envelopes) >= count, what)

    def send_append(self, peer: NodeId, *envelopes: Envelope) -> None:
        with self.calling("send_append_entries"):
            self.endpoint.transport.send_append_entries(peer, envelopes)

    def send_vote(self, peer: NodeId, *envelopes: Envelope) -> None:
        with self.calling("send_vote"):
            self.endpoint.transport.send_vote(peer, envelopes)

    def send_heartbeat(self, peer: NodeId, pulse: Pulse) -> None:
        with self.calling("send_heartbeat_batch"):
            self.endpoint.transport.send_heartbeat_batch(peer, pulse)

    async def send_chunks(self, peer: NodeId, chunks: Iterable[bytes]) -> None:
        """Send one snapshot stream, taking each chunk only after the previous one was sent."""
        async with self.endpoint.transport.send_install_snapshot(peer) as send:
            for chunk in chunks:
                await send(chunk)

    def check_asked(self, peer: Node) -> None:
        """Assert that `check_peer` was called with the peer's current identity."""
        asked = self.receiver.checked
        text = f"node {self.id} got no `check_peer` call for {peer.identity}, only for {asked}"
        holds(peer.identity in asked, text)

    def has_room(self, peer: NodeId) -> bool:
        with self.calling("has_room"):
            return self.endpoint.transport.has_room(peer)

    def set_address(self, peer: NodeId, *addresses: str) -> None:
        with self.calling("set_address"):
            self.endpoint.transport.set_address(peer, *addresses)

    def remove_peer(self, peer: NodeId) -> None:
        with self.calling("remove_peer"):
            self.endpoint.transport.remove_peer(peer)

    def retry_now(self, peer: NodeId) -> None:
        with self.calling("retry_now"):
            self.endpoint.transport.retry_now(peer)

    @property
    def dropped_unknown(self) -> int:
        return self.endpoint.transport.statistics().dropped_unknown

    def peer(self, peer: NodeId) -> PeerStatistics:
        return self.endpoint.transport.statistics().peers[peer]

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the node until `scope` is cancelled."""
        try:
            with self.scope:
                async with trio.open_nursery() as nursery:
                    self.address = self.endpoint.address
                    if self.endpoint.acceptor is not None:
                        self.address = (await nursery.start(self.endpoint.acceptor.serve))[0]
                    await nursery.start(self.endpoint.transport.serve, self.identity, self.receiver)
                    task_status.started()
                    await trio.sleep_forever()
        finally:
            self.receiver.is_over = True
            self.ended.set()


_n: Callable[[Node], ServedNode] = lambda node: node  # noqa: E731  # only a type check


class Cluster:
    """The nodes of one test."""

    def __init__(self, suite: TransportSuiteBase, nursery: trio.Nursery) -> None:
        self._suite, self._nursery = suite, nursery
        self.watch = Violations()

    async def make(
        self,
        node_id: NodeId,
        *,
        cluster_id: str = CLUSTER_ID,
        incarnation: int = 1,
        judge: PeerCheck | None = None,
        takes_snapshots: bool = True,
    ) -> Node:
        """Create a node without starting it."""
        receiver = (RecordingSnapshotReceiver if takes_snapshots else RecordingReceiver)(
            self.watch, node_id, self._suite.seconds
        )
        receiver.judge = judge or receiver.judge
        node = Node(
            Identity(cluster_id, node_id, f"{node_id:032x}", incarnation), receiver, self.watch
        )
        node.endpoint = await self._suite.make_endpoint(node)
        return node

    async def run(self, node: Node) -> Node:
        with trio.fail_after(self._suite.seconds):
            await self._nursery.start(node.run)
        return node

    async def start(self, node_id: NodeId, **kind: Any) -> Node:
        """Create a node with `make`, and start it."""
        return await self.run(await self.make(node_id, **kind))

    async def stop(self, node: Node) -> None:
        node.scope.cancel()
        with trio.move_on_after(self._suite.seconds):
            await node.ended.wait()
            return
        raise AssertionError(f"a cancelled transport did not stop within {self._suite.seconds} s")

    async def join(self, one: Node, other: Node) -> None:
        """Give `one` the address of `other`, and wait until both of its connections are open.

        `retry_now` is called repeatedly, to skip the reconnect delay.
        """
        one.set_address(other.id, other.address)
        await self.wait_open(one, other)

    async def wait_open(self, one: Node, other: Node) -> None:
        def is_open() -> bool:
            one.retry_now(other.id)
            return (
                one.peer(other.id).connected_lanes == CONNECTIONS and len(other.receiver.opened) > 0
            )

        await self.until(is_open, f"connections from node {one.id} to node {other.id}")

    async def exchange(self, one: Node, other: Node, count: int = ROUND_TRIPS) -> None:
        """Perform `count` sequential round trips. Each node must know the other's address."""
        for _ in range(count):
            for source, target in ((one, other), (other, one)):
                before = len(target.receiver.frames)
                source.send_vote(target.id, vote(source.id, target.id))
                await target.receiver.wait(
                    lambda target=target, before=before: len(target.receiver.frames) > before,  # type: ignore[misc]  # mypy cannot infer a lambda's defaults
                    "a vote",
                )

    async def until(self, reached: Callable[[], bool], what: str) -> None:
        """Poll until a condition holds."""
        with trio.move_on_after(self._suite.seconds):
            while not reached():  # noqa: ASYNC110  # statistics have no change event
                await trio.sleep(0.001)
            return
        raise AssertionError(f"{what}: timed out after {self._suite.seconds} s")

    def flood(
        self, source: Node, target: NodeId, send: Callable[[int], None], *, most: int = 1 << 17
    ) -> int:
        """Call `send` with 1, 2, 3, ... without yielding, until 20 messages have been dropped.
        Return the number of calls.
        """
        before = source.peer(target).dropped_messages
        for number in range(1, most):
            send(number)
            if source.peer(target).dropped_messages - before >= 20:
                return number
        raise AssertionError(f"{most} messages were queued: the queue is unbounded")


@asynccontextmanager
async def cluster(suite: TransportSuiteBase) -> AsyncIterator[Cluster]:
    """Provide a cluster for one test, and afterwards check for contract violations."""
    with trio.move_on_after(3 * suite.seconds) as timeout:
        await trio.lowlevel.checkpoint()
        async with trio.open_nursery() as nursery:
            made = Cluster(suite, nursery)
            yield made
            nursery.cancel_scope.cancel()
    holds(not timeout.cancelled_caught, f"the test timed out after {3 * suite.seconds} s")
    same(made.watch.faults, [], "contract violations")


@asynccontextmanager
async def pair(suite: TransportSuiteBase) -> AsyncIterator[tuple[Cluster, Node, Node]]:
    """Provide a cluster in which node 1 is connected to node 2, and node 2 knows no addresses."""
    async with cluster(suite) as nodes:
        one, two = await nodes.start(1), await nodes.start(2)
        await nodes.join(one, two)
        yield nodes, one, two


async def failed_chunk(sending: Awaitable[None], what: str) -> str:
    """Assert that sending a snapshot chunk raises `TransportError`, and return its kind."""
    try:
        await sending
    except TransportError as error:
        holds(error.kind, f"{what}: an error without a kind")
        return error.kind
    raise AssertionError(f"{what}: no TransportError was raised")
