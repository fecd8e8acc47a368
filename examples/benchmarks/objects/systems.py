"""The systems under measurement. Each starts its processes when a load first needs them."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path
from typing import Any

from launcher.ports import free_ports

from benchmarks.child import Child, NodeDirectory
from benchmarks.objects.process import COUNTERS
from benchmarks.servers import HOST, Etcd, Nats
from benchmarks.throughput import MANY_GROUPS

_REPOSITORY = Path(__file__).resolve().parents[3]
_PROCESS = "benchmarks.objects.process"
_ASYNCIO_CLIENT = "benchmarks.objects.asyncio_client"


def export(commit: str, folder: Path) -> str:
    """Unpack the library of a commit into `folder`; return the commit's short hash."""
    try:
        found = _git("rev-parse", "--verify", "--short", "--end-of-options", f"{commit}^{{commit}}")
        name = found.decode().strip()
        archive = _git("archive", name, "trioraft")
        subprocess.run(["tar", "-x"], cwd=folder, input=archive, check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        raise SystemExit(
            f"error: cannot export {commit!r}: --before needs git, tar and a commit of the clone"
            f" in {_REPOSITORY}"
        ) from error
    return name


def _git(*arguments: str) -> bytes:
    return subprocess.run(
        ["git", *arguments], cwd=_REPOSITORY, stdout=subprocess.PIPE, check=True
    ).stdout


def call_all(children: Sequence[Child], name: str, **arguments: Any) -> list[Any]:
    """Send the same request to several processes at once, and return their responses."""
    for child in children:
        child.send({"do": name, **arguments})
    return [child.receive() for child in children]


class System:
    """Processes that `ending` kills. Their data is temporary."""

    def __init__(self, ending: ExitStack, data_dir: Path) -> None:
        self._ending, self._data_dir = ending, data_dir
        self.children: list[Child] = []
        self.errors = 0
        """How many calls failed and were retried."""

    def _own(self, child: Child) -> Child:
        self.children.append(self._ending.enter_context(child))
        self._ending.callback(child.process.kill)
        return child


class Peer(System):
    """Three servers of etcd or NATS, and their client."""

    def __init__(self, ending: ExitStack, data_dir: Path, name: str) -> None:
        super().__init__(ending, data_dir)
        servers = {"etcd": Etcd, "NATS": Nats}[name](data_dir, 1, is_synced=True)
        ending.callback(servers.end)
        servers.start()
        ports = [servers.leader_port] if isinstance(servers, Etcd) else servers.ports
        addresses = [f"{HOST}:{port}" for port in ports]
        self.asyncio_client = self._own(Child(_ASYNCIO_CLIENT, name, *addresses))


class Trioraft(System):
    """Three nodes and their clients. Node 1 leads all groups but the counters."""

    def __init__(self, ending: ExitStack, data_dir: Path, library: Path | None) -> None:
        """
        Args:
            library: the directory of an exported commit, or None for the installed library.
        """
        super().__init__(ending, data_dir)
        self._library = library
        self._clients: list[Child] = []
        self._has_counters = False
        self.keys = 0
        """The size of the large map."""

    @cached_property
    def _ports(self) -> list[int]:
        return free_ports(3)

    def _start(self, program: str, *arguments: str) -> Child:
        addresses = [f"{HOST}:{port}" for port in self._ports]
        return self._own(Child(program, *arguments, *addresses, library=self._library))

    @cached_property
    def nodes(self) -> list[Child]:
        nodes = [
            self._start(_PROCESS, f"--node-id={number}", f"--data-dir={self._data_dir}/{number}")
            for number in (1, 2, 3)
        ]
        for path in call_all(nodes, "library"):
            if self._library is not None and not Path(path).is_relative_to(self._library):
                raise SystemExit(f"error: a node imported {path} instead of the exported commit")
        return nodes

    def leader(self) -> Child:
        """Return node 1, after giving it back any leadership that it has lost."""
        self.nodes[0].call("lead", node_id=1)
        return self.nodes[0]

    def spread_counters(self) -> None:
        """Create the counters if necessary, and give the two of each pair different leaders."""
        if not self._has_counters:
            call_all(self.nodes, "add_counters")
            self._has_counters = True
        for first, node in enumerate(self.nodes):
            node.call("lead", node_id=first + 1, groups=[*COUNTERS[first::3]])

    def clients(self, count: int) -> list[Child]:
        """Return `count` connected Trio clients, each in its own process."""
        self.leader()
        while len(self._clients) < count:
            # Starting all at once would starve the nodes of CPU, and cause elections.
            added = [self._start(_PROCESS) for _ in range(min(4, count - len(self._clients)))]
            call_all(added, "connect")
            self._clients += added
        return self._clients[:count]

    @cached_property
    def asyncio_client(self) -> Child:
        return self._start(_ASYNCIO_CLIENT, "trioraft")

    @cached_property
    def raw_nodes(self) -> list[Child]:
        """The nodes of the ``throughput`` scenario: a second cluster, for raw proposals."""
        ports = free_ports(3)
        return [
            self._own(
                NodeDirectory(
                    number, ports, self._data_dir, MANY_GROUPS, library=self._library
                ).start()
            )
            for number in (1, 2, 3)
        ]
