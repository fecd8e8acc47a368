"""A private cluster in real time, for the tests of asyncio and blocking applications."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from typing import Any, Final

import trio

from .._errors import GroupStoppedError, check_seconds
from .._tasks import open_tasks
from .._types import GroupId, NodeId
from ..blocking import BlockingCluster, Portal, connect
from ..group import RaftGroup
from ..manager import (
    MultiRaftConfig,
    MultiRaftManager,
    PlacementConfig,
    open_manager,
    why_not_ready,
)
from ..manager._manager_base import parts_of
from ..replicated import Replicated
from ..replicated._context import DELAY_MAX
from ..serve import BUILTINS
from ..storage import MemoryStorage
from ..transport import RpcServer, RpcServerConfig, TcpTransport
from ._pending import pending_work

CLUSTER_ID: Final = "test"
_NODES: Final = 3
_HOST: Final = "127.0.0.1"
_CONFIG: Final = MultiRaftConfig(heartbeat_interval=0.05, election_timeout=0.5)
_WAIT_SECONDS: Final = 60.0


class RaftServer:
    """Three nodes in a background thread, with their data in memory. The pytest fixture
    ``raft_server`` starts one. Their cluster id is ``"test"``.
    """

    def __init__(self, nodes: Any, addresses: list[str], client: BlockingCluster) -> None:
        self._nodes = nodes
        self.addresses: Final = addresses
        """The nodes' loopback addresses."""
        self.client: Final = client
        """A connected blocking client."""

    def advance(self, seconds: float) -> None:
        """Advance the log's time of all groups, and block until due timers and messages are done.

        Keys expire, delayed jobs become due and the leases of jobs end. Locks are not affected,
        because they use monotonic clocks. A timer that sets itself again fires once.

        Raises:
            ConfigError: `seconds` is negative or not finite.
            GroupStoppedError: a replica has failed.
            TimeoutError: timers, messages or transactions are still pending after a minute.
        """
        check_seconds("seconds", seconds, 0, DELAY_MAX)
        self._nodes.advance(seconds)


@contextmanager
def open_server(classes: Sequence[type[Replicated]]) -> Iterator[RaftServer]:
    """Run a cluster that hosts the built-in types and `classes`."""
    with Portal(_open_nodes(classes), is_node=False) as portal:
        nodes: Any = portal
        addresses = nodes.addresses()
        with connect(addresses, cluster_id=CLUSTER_ID) as client:
            yield RaftServer(nodes, addresses, client)


@asynccontextmanager
async def _open_nodes(classes: Sequence[type[Replicated]]) -> AsyncIterator[_Nodes]:
    names = {getattr(each, "__name__", None) for each in classes}
    builtins = [each for name, each in BUILTINS.items() if name not in names]
    placement = PlacementConfig(objects=[*builtins, *classes], directory=[1])  # needs no election
    async with AsyncExitStack() as stack:
        # The nodes need each other's ports at their start.
        listeners = dict[NodeId, trio.SocketListener]()
        for node_id in range(1, _NODES + 1):
            (listener,) = await trio.open_tcp_listeners(0, host=_HOST)
            listeners[node_id] = await stack.enter_async_context(listener)
        addresses = {
            id: f"{_HOST}:{each.socket.getsockname()[1]}" for id, each in listeners.items()
        }

        async def serve(node_id: NodeId, *, task_status: trio.TaskStatus[MultiRaftManager]) -> None:
            async with open_manager(
                node_id=node_id,
                cluster_id=CLUSTER_ID,
                storage=MemoryStorage(),
                transport=TcpTransport(),
                addresses=addresses,
                config=_CONFIG,
                placement=placement,
            ) as manager:
                parts_of(manager).hosting.final_snapshots.disable()
                server = RpcServer(RpcServerConfig(bind_addr=addresses[node_id]), manager)
                task_status.started(manager)
                handler = partial(server.serve_stream, remote=_HOST)
                await trio.serve_listeners(handler, [listeners[node_id]])

        async with open_tasks() as nursery:
            nodes = _Nodes([await nursery.start(serve, node_id) for node_id in listeners])
            await _wait_while(nodes.starting)
            yield nodes
            nursery.cancel_scope.cancel()


class _Nodes:
    """The part of a `RaftServer` that runs in its thread."""

    def __init__(self, managers: list[MultiRaftManager]) -> None:
        self._managers, self._parts = managers, [*map(parts_of, managers)]

    def addresses(self) -> list[str]:
        return [each.addresses[each.node_id] for each in self._managers]

    def starting(self) -> Iterator[str]:
        yield from filter(None, map(why_not_ready, self._managers))
        for parts in self._parts:
            if (directory := parts.census.directory) is None or len(directory.nodes) < _NODES:
                yield f"node {parts.node_id} does not know all nodes"

    async def advance(self, seconds: float) -> None:
        await _wait_while(self._pending)  # messages that are in flight may set timers
        for parts in self._parts:
            parts.clock.advance(seconds)
        # Every node needs a new sample of each peer's clock.
        since = [parts.clock.now() for parts in self._parts]
        await _wait_while(
            lambda: (
                f"node {parts.node_id} has no heartbeat of node {peer}"
                for parts, now in zip(self._parts, since, strict=True)
                for peer in parts.peers
                if parts.peers.answered_at(peer) <= now
            )
        )
        await trio.sleep(_CONFIG.heartbeat_interval)  # a leader reads the clocks this often
        for parts in self._parts:
            for driver in parts.hosting.running.values():
                if driver.applier.parking is not None:
                    driver.applier.parking.wake_all()  # workers and watchers sleep on Trio's clock
        await _wait_while(self._pending)

    def _pending(self) -> Iterator[str]:
        newest = dict[GroupId, RaftGroup]()
        replicas = [group for each in self._parts for group in each.hosting.handles.values()]
        for group in sorted(replicas, key=lambda each: each.status().applied_index):
            if group.failure is not None:
                raise GroupStoppedError(group.id, group.failure)
            newest[group.id] = group
        name_of = self._parts[0].node.announcer.name_of
        groups = {key: group for id, group in newest.items() for key in (id, name_of(id))}
        for id, group in newest.items():
            status, label = group.status(), f"group {name_of(id) or id!r}"
            if status.applied_index < status.commit_index:  # a thread may be changing its state
                yield f"{label}: entry {status.applied_index + 1}"
            else:
                yield from (f"{label}: {text}" for text in pending_work(group, groups.get))


async def _wait_while(reasons: Callable[[], Iterator[str]]) -> None:
    deadline = trio.current_time() + _WAIT_SECONDS
    while reason := next(reasons(), None):
        if trio.current_time() > deadline:
            raise TimeoutError(f"the test cluster still waits after {_WAIT_SECONDS:g} s: {reason}")
        await trio.sleep(0.01)
