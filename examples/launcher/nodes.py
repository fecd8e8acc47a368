"""Starts, restarts and shuts down the node processes of the cluster."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import trio
from kv_node.log_limits import LogLimits

from launcher.certificates import make_certificates
from launcher.node_process import HOST, NodeExitedError, NodeProcess, NodeState
from launcher.ports import free_ports, is_free

EXIT_ADDRESS_IN_USE = 3
"""The exit status of raft_multi_node.py when its port is in use."""
START_SECONDS = 60.0
"""The time limit for a node to replay its log and respond."""
_START_TRIES = 5
_PORT_PAUSE_SECONDS = 0.5


class StartError(Exception):
    """The cluster or one of its nodes could not be started."""


class ClusterNodes:
    """The node processes, by node id. The owner must call `end`."""

    def __init__(
        self,
        count: int,
        groups: int,
        data_dir: Path,
        limits: LogLimits,
        log: Callable[[str], None],
        *,
        replicas: int | None = None,
        project: Path | None = None,
        quic: bool = False,
    ) -> None:
        """
        Args:
            project: the checkout that the nodes start from, or None for this one.
        """
        self._project = project
        self._certificates = None
        if quic:
            self._certificates = make_certificates(data_dir / "certificates", "demo", count)
        self._count, self._groups, self._data_dir, self._limits = count, groups, data_dir, limits
        self._log = log
        self._replicas = count if replicas is None else replicas
        """The number of initial voters per group."""
        self.nodes: dict[int, NodeProcess] = {}
        self.crashes: list[str] = []
        """A message for each unexpected exit of a node."""

    @property
    def addresses(self) -> dict[int, tuple[str, int]]:
        """The address at which each node serves HTTP."""
        return {node_id: (HOST, node.http_port) for node_id, node in self.nodes.items()}

    def up(self) -> list[NodeProcess]:
        """Return the nodes that are believed to be running."""
        return [node for node in self.nodes.values() if node.state is NodeState.UP]

    def may_lose_one(self) -> bool:
        """Return whether every group keeps a majority if one more node goes down, regardless of
        where its replicas are.
        """
        return self._count - len(self.up()) < (self._replicas - 1) // 2

    async def start(self) -> None:
        """Start all nodes and wait until they respond.

        If another program takes one of the chosen ports first, retry with other ports.

        Raises:
            StartError: a node exited, or did not respond in time.
        """
        for attempt in range(1, _START_TRIES + 1):
            self._make_nodes(fresh=attempt > 1)
            try:
                await self._start_all()
                return
            except NodeExitedError as error:
                await self.end()
                if error.status != EXIT_ADDRESS_IN_USE or attempt == _START_TRIES:
                    raise StartError(str(error)) from error
                self._log("a port is already in use; retrying with other ports")

    async def restart(self, node: NodeProcess) -> None:
        """Restart a node on its ports, and wait until it responds.

        Raises:
            StartError: the node exited, or did not respond in time.
        """
        for attempt in range(1, _START_TRIES + 1):
            node.start()
            try:
                with trio.fail_after(START_SECONDS):
                    await node.wait_ready()
                return
            except NodeExitedError as error:
                if error.status != EXIT_ADDRESS_IN_USE or attempt == _START_TRIES:
                    raise StartError(str(error)) from error
                await trio.sleep(_PORT_PAUSE_SECONDS)
            except trio.TooSlowError:
                raise StartError(
                    f"node {node.node_id} did not respond within {START_SECONDS:g} s; see"
                    f" {node.log_path}"
                ) from None

    async def end(self) -> None:
        """Shut down all nodes concurrently, gracefully if possible."""
        async with trio.open_nursery() as nursery:
            for node in self.nodes.values():
                nursery.start_soon(node.end)

    async def _start_all(self) -> None:
        for node in self.nodes.values():
            node.start()
        try:
            with trio.fail_after(START_SECONDS):
                for node in self.nodes.values():
                    await node.wait_ready()
        except trio.TooSlowError:
            raise StartError(
                f"the nodes did not respond within {START_SECONDS:g} s; see the logs in"
                f" {self._data_dir}"
            ) from None

    def _make_nodes(self, *, fresh: bool) -> None:
        ports = self._choose_ports(fresh=fresh)
        peers = {
            node_id: f"{node_id}={HOST}:{ports[node_id - 1]}"
            for node_id in range(1, self._count + 1)
        }
        nodes = {
            node_id: NodeProcess(
                node_id,
                raft_port=ports[node_id - 1],
                http_port=ports[self._count + node_id - 1],
                data_dir=self._data_dir,
                arguments=(
                    "--groups",
                    str(self._groups),
                    "--replicas",
                    str(self._replicas),
                    *self._limits.arguments(),
                    *(
                        (f"--quic={self._certificates}/node-{node_id}",)
                        if self._certificates
                        else ()
                    ),
                    *(
                        word
                        for other, peer in peers.items()
                        if other != node_id
                        for word in ("--peer", peer)
                    ),
                ),
            )
            for node_id in peers
        }
        if self._project is not None:
            for node in nodes.values():
                node.project = self._project
        self.nodes = nodes

    def _choose_ports(self, *, fresh: bool) -> list[int]:
        """Choose ports. Prefer those of the previous run on this directory, because nodes remember
        each other's addresses.
        """
        path = self._data_dir / "ports.json"
        if path.exists():
            replicas, ports = _read_ports(path)
            if len(ports) != 2 * self._count:
                raise StartError(
                    f"{self._data_dir} holds a cluster of {len(ports) // 2} nodes: use --nodes"
                    f" {len(ports) // 2}, or another --data-dir"
                )
            if replicas != self._replicas:
                raise StartError(
                    f"{self._data_dir} holds groups with {replicas} initial voters, not"
                    f" {self._replicas}: it was created"
                    f" {'with' if replicas < self._count else 'without'} --churn"
                )
            if not fresh and all(is_free(port, HOST) for port in ports):
                return ports
        ports = free_ports(2 * self._count, HOST)
        path.write_text(json.dumps({"replicas": self._replicas, "ports": ports}))
        return ports


def _read_ports(path: Path) -> tuple[int, list[int]]:
    try:
        match json.loads(path.read_text()):
            case {"replicas": int(replicas), "ports": [*ports]} if all(
                isinstance(port, int) and 0 < port < 65536 for port in ports
            ):
                return replicas, ports
    except ValueError as error:
        raise StartError(
            f"{path} is corrupt ({error}): remove the directory, or use another --data-dir"
        ) from error
    raise StartError(f"{path} has no ports: remove the directory, or use another --data-dir")
