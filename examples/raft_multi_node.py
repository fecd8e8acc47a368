r"""One node of a Multi-Raft cluster, with a replicated key-value store in each of its groups.

In three terminals:

    python examples/raft_multi_node.py --node-id 1 --port 5001 --http 8001 \
        --peer 127.0.0.1:5002 --peer 127.0.0.1:5003
    python examples/raft_multi_node.py --node-id 2 --port 5002 --http 8002 \
        --peer 127.0.0.1:5001 --peer 127.0.0.1:5003
    python examples/raft_multi_node.py --node-id 3 --port 5003 --http 8003 \
        --peer 127.0.0.1:5001 --peer 127.0.0.1:5002

and in a fourth:

    curl -X PUT --data-binary hello http://127.0.0.1:8001/groups/7/keys/greeting
    curl http://127.0.0.1:8003/groups/7/keys/greeting
    curl http://127.0.0.1:8002/status
    curl -X PUT --data '{"target": 3}' http://127.0.0.1:8001/groups/7/leader

Ctrl-C or SIGTERM shuts the node down gracefully. A second signal exits immediately, which is also
safe: every acknowledged write is on disk.

The exit status is 0 after a requested shutdown, 1 after a failure, 2 for an invalid command line,
and 3 if the node cannot bind an address.
"""

from __future__ import annotations

import errno
import logging
import os
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress

import trio
from kv_node.http_api import KeyValueApi
from kv_node.http_server import HttpServer
from kv_node.options import NodeOptions, parse_options
from kv_node.parent import die_with_parent, wait_stdin_closed
from kv_node.store import KeyValueStore

from trioraft import (
    GroupExistsError,
    MultiRaftConfig,
    MultiRaftManager,
    QuicTransport,
    RaftError,
    RpcServerConfig,
    TcpTransport,
    TcpTransportConfig,
    TlsConfig,
    TransportError,
    WalStorage,
    open_manager,
)

EXIT_FAILED, EXIT_USAGE, EXIT_ADDRESS_IN_USE = 1, 2, 3

_log = logging.getLogger("node")


class Stop:
    """A shutdown request. It cancels a node that is still starting, and stops a serving node
    gracefully.
    """

    def __init__(self) -> None:
        self.requested = trio.Event()
        self.starting = trio.CancelScope()
        self._is_serving = False

    def request(self) -> None:
        """Request the shutdown."""
        self.requested.set()
        if not self._is_serving:
            self.starting.cancel()

    def serving(self) -> None:
        """Mark startup as complete, so that a request no longer cancels anything."""
        self._is_serving = True


async def run(options: NodeOptions) -> None:
    """Run a node until it gets a signal, or its watched stdin is closed."""
    stop = Stop()
    async with trio.open_nursery() as watchers:
        await watchers.start(_watch_signals, stop)
        if options.watch_stdin:
            watchers.start_soon(_watch_stdin, stop)
        with stop.starting:
            await run_node(options, stop)
        watchers.cancel_scope.cancel()


async def run_node(options: NodeOptions, stop: Stop) -> None:
    """Open the node and its groups, and serve until shutdown is requested."""
    transport, tls = TcpTransport(TcpTransportConfig(insecure=options.insecure)), None
    if options.quic is not None:
        files = "certificate.pem", "key.pem", "authorities.pem"
        transport, tls = QuicTransport(), TlsConfig(*(options.quic / name for name in files))
    async with open_manager(
        node_id=options.node_id,
        cluster_id=options.cluster_id,
        storage=WalStorage(options.limits.storage_config(options.data_dir)),
        transport=transport,
        tls=tls,
        server=RpcServerConfig(bind_addr=str(options.own), insecure=options.insecure),
        addresses={node_id: str(address) for node_id, address in options.nodes.items()},
        config=MultiRaftConfig(),
        machine_factory=lambda _group_id: KeyValueStore(),
        group_config=options.limits.group_config(),
    ) as manager:
        await open_groups(manager, options)
        stop.serving()
        await _serve(options, manager, stop)
        _log.info("node %d is shutting down", options.node_id)


async def open_groups(manager: MultiRaftManager, options: NodeOptions) -> None:
    """Open the groups that are on disk, and bootstrap those with this node as an initial voter.

    A group that was removed from this node has left a tombstone, so it is not bootstrapped again.
    """
    on_disk = manager.group_ids
    for group_id in on_disk:
        manager.get_group(group_id)
    for group_id in range(1, options.groups + 1):
        members = options.first_members(group_id)
        if options.node_id in members and group_id not in on_disk:
            with suppress(GroupExistsError):
                await manager.add_group(group_id, members=members)


async def _serve(options: NodeOptions, manager: MultiRaftManager, stop: Stop) -> None:
    server: HttpServer | None = None
    where = "no http"
    async with trio.open_nursery() as nursery:
        if options.http is not None:
            server = HttpServer(KeyValueApi(manager).handle)
            await nursery.start(
                server.serve,
                await trio.open_tcp_listeners(options.http.port, host=options.http.host),
            )
            where = f"http://{options.http}"
        groups, nodes = len(manager.groups), sorted(options.nodes)
        _log.info(
            "node %d of %s serves %d groups: raft %s, %s",
            options.node_id,
            nodes,
            groups,
            options.own,
            where,
        )
        await stop.requested.wait()
        if server is not None:
            server.stop()


async def _watch_signals(
    stop: Stop, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        task_status.started()
        async for signal_number in signals:
            if stop.requested.is_set():
                _log.warning("second signal: exiting immediately")
                os._exit(128 + signal_number)
            stop.request()


async def _watch_stdin(stop: Stop) -> None:
    await wait_stdin_closed()
    _log.warning("stdin is closed: the parent process has exited")
    stop.request()


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a node; return the exit status."""
    options = parse_options(arguments)
    if options.watch_stdin:
        die_with_parent()
    logging.basicConfig(
        level=logging.INFO,
        format="%(asctime)s %(levelname)-7s %(name)s: %(message)s",
        stream=sys.stderr,
    )
    status = 0
    try:
        trio.run(run, options)
    except* (RaftError, OSError) as errors:
        for error in _leaves(errors):
            print(f"error: {error}", file=sys.stderr)
            status = max(status, EXIT_ADDRESS_IN_USE if _is_address_in_use(error) else EXIT_FAILED)
    return status


def _is_address_in_use(error: BaseException) -> bool:
    if isinstance(error, TransportError):
        return error.kind == "bind"
    return isinstance(error, OSError) and error.errno == errno.EADDRINUSE


def _leaves(group: BaseExceptionGroup[BaseException]) -> Iterator[BaseException]:
    for error in group.exceptions:
        if isinstance(error, BaseExceptionGroup):
            yield from _leaves(error)
        else:
            yield error


if __name__ == "__main__":
    sys.exit(main())
