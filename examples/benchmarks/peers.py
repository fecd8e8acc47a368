"""Comparison with other systems: ``bench.py --peers``.

Each system is three processes on loopback. All systems run at once and are measured in turn, so
that a temporary slowdown of the host does not penalize just one. With many groups each system runs
alone, because even an idle one can use much of a core. Each figure is the median of all rounds.

Clients of a library run in the leader's process, and clients of a server in one separate process
(servers.py). A system that is not installed or that fails is skipped, and the output says why.
"""

from __future__ import annotations

import importlib.metadata
import os
import platform
import re
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from operator import gt, le
from pathlib import Path
from typing import Any, TypeAlias

import attrs
from launcher.ports import free_ports
from launcher.report import PlainReporter
from rich.table import Table

from benchmarks import scale
from benchmarks.child import Child, NodeDirectory, killed_after
from benchmarks.page import Page, markdown
from benchmarks.servers import find_program
from benchmarks.throughput import LOADS, Clients, Round, Throughput, median, start_baseline

ROUNDS = 5
LIMIT_SECONDS = 120.0
"""The time limit for a system to start, or to finish one load."""
CLIENT_CORES = 0.9
"""Above this CPU share, the clients are the bottleneck and not the servers."""
_BUILD_SECONDS = 300.0
_GO_SOURCES = Path("/usr/share/gocode")
_GO_PROGRAM = "hashicorp"


class Missing(Exception):
    """A system is not installed. The message explains how to install it."""


Find: TypeAlias = Callable[[Path], str]
"""Takes a build directory, and returns the system's version or raises `Missing`."""
Start: TypeAlias = Callable[[Path, int], Iterator[Child]]
"""Starts the processes that handle ``leads`` and ``measure`` requests. Takes an empty subdirectory
of the build directory, and the number of groups.
"""


@attrs.frozen
class Peer:
    """A system to compare, in its usual configuration."""

    name: str
    find: Find
    start: Start
    is_synced: bool
    """Whether a write is on disk before it is acknowledged."""
    setting: str
    """The setting that determines `is_synced`."""
    has_groups: bool = True
    is_server: bool = False


def package(name: str) -> Find:
    """Return a function that finds a Python package."""

    def find(_folder: Path) -> str:
        try:
            return importlib.metadata.version(name)
        except importlib.metadata.PackageNotFoundError:
            raise Missing(f"not installed: pip install {name}") from None

    return find


def _program(name: str, debian_package: str) -> Find:
    def find(_folder: Path) -> str:
        if (path := find_program(name)) is None:
            raise Missing(f"{name} not found: apt-get install {debian_package}")
        output = subprocess.run([path, "--version"], capture_output=True, text=True, check=False)
        version = re.search(r"\d+(\.\d+)+", output.stdout)
        return version[0] if version else "of unknown version"

    return find


def _servers(kind: str, *options: str) -> Start:
    def start(data_dir: Path, groups: int) -> Iterator[Child]:
        where = ("--data-dir", str(data_dir), "--groups", str(groups))
        yield Child("benchmarks.servers", kind, *where, *options)

    return start


def _start_trioraft(data_dir: Path, groups: int) -> Iterator[Child]:
    ports = free_ports(3)
    for number in (1, 2, 3):
        yield NodeDirectory(number, ports, data_dir, groups=groups).start()


def _start_pysyncobj(_data_dir: Path, _groups: int) -> Iterator[Child]:
    ports = [word for port in free_ports(3) for word in ("--port", str(port))]
    for number in (1, 2, 3):
        yield Child("benchmarks.pysyncobj_node", "--node-id", str(number), *ports)


def _build_hashicorp(folder: Path) -> str:
    """Build hashicorp.go against the library sources that Debian installs."""
    sources = _GO_SOURCES / "src/github.com/hashicorp"
    go = find_program("go")
    if go is None or not (sources / "raft-boltdb").is_dir():
        packages = "golang-go golang-github-hashicorp-raft-boltdb-dev"
        raise Missing(f"Go or the library is missing: apt-get install {packages}")
    built = subprocess.run(
        [go, "build", "-o", str(folder / _GO_PROGRAM), "hashicorp.go"],
        cwd=Path(__file__).resolve().parent,
        env={**os.environ, "GO111MODULE": "off", "GOPATH": str(_GO_SOURCES)},
        capture_output=True,
        text=True,
        timeout=_BUILD_SECONDS,
        check=False,
    )
    if built.returncode:
        raise Missing(f"go build: {built.stderr.strip()[-300:]}")
    query = ["dpkg-query", "--show", "--showformat=${Version}", "golang-github-hashicorp-raft-dev"]
    output = subprocess.run(query, capture_output=True, text=True, check=False)
    return output.stdout.partition("-")[0]


def _start_hashicorp(data_dir: Path, _groups: int) -> Iterator[Child]:
    members = [f"127.0.0.1:{port}" for port in free_ports(3)]
    for member in members:
        yield Child(str(data_dir.parent / _GO_PROGRAM), member, str(data_dir / member), *members)


find_etcd = _program("etcd", "etcd-server")
_find_nats = _program("nats-server", "nats-server")


def find_synced_nats(folder: Path) -> str:
    """Find a NATS server that can sync every write."""
    version = _find_nats(folder)
    if [int(part) for part in version.split(".")[:2]] < [2, 10]:
        raise Missing(f"version {version} cannot sync every write; 2.10 (Debian 13) can")
    return version


PEERS = (
    Peer("trioraft", package("trioraft"), _start_trioraft, is_synced=True, setting="default"),
    Peer(
        "etcd",
        find_etcd,
        _servers("etcd"),
        is_synced=True,
        setting="default",
        has_groups=False,
        is_server=True,
    ),
    Peer(
        "hashicorp/raft",
        _build_hashicorp,
        _start_hashicorp,
        is_synced=True,
        setting="default of raft-boltdb",
        has_groups=False,
    ),
    Peer(
        "NATS, synced",
        find_synced_nats,
        _servers("nats", "--synced"),
        is_synced=True,
        setting="`sync_interval: always`",
        has_groups=False,
        is_server=True,
    ),
    Peer(
        "NATS",
        _find_nats,
        _servers("nats"),
        is_synced=False,
        setting="default: every 2 minutes",
        is_server=True,
    ),
    Peer(
        "PySyncObj",
        package("pysyncobj"),
        _start_pysyncobj,
        is_synced=False,
        setting="default: log in memory",
        has_groups=False,
    ),
)


@attrs.frozen(eq=False)
class Running:
    """A system that has been started."""

    peer: Peer
    nodes: list[Child]
    cluster: Throughput
    ending: ExitStack
    """Stops its processes."""


class Comparison:
    """Measures all systems and the baseline."""

    def __init__(self, folder: Path, baseline: Child, seconds: float) -> None:
        """
        Args:
            seconds: the duration of each load in each round, excluding warm-up.
        """
        self._folder, self._baseline, self._seconds = folder, baseline, seconds
        self._log = PlainReporter().event
        self.left_out: dict[str, str] = {}
        self._versions: dict[str, str] = {}
        self._rounds: defaultdict[tuple[str, str], list[Round]] = defaultdict(list)
        self._cores: defaultdict[tuple[str, str], float] = defaultdict(float)
        self._errors: defaultdict[tuple[str, str], int] = defaultdict(int)

    def run(self) -> None:
        """Measure the loads on one group, then those on many."""
        for peer in PEERS:
            try:
                self._versions[peer.name] = peer.find(self._folder)
            except Missing as missing:
                self._skip(peer, str(missing))
        by_groups = defaultdict[int, list[Clients]](list)
        for load in LOADS:
            by_groups[len(load.groups)].append(load)
        for groups, loads in by_groups.items():
            for peers in [PEERS] if groups == 1 else [[peer] for peer in PEERS if peer.has_groups]:
                with ExitStack() as ending:
                    self._run_rounds(self._start_all(ending, peers, groups), loads)
        self._log("measurements complete; removing the directories")

    def _skip(self, peer: Peer, reason: str) -> None:
        self.left_out[peer.name] = reason
        self._log(f"{peer.name} is skipped: {reason}")

    def _start_all(self, ending: ExitStack, peers: Sequence[Peer], groups: int) -> list[Running]:
        running = []
        for peer in peers:
            if peer.name in self.left_out:
                continue
            self._log(f"{peer.name} starts with {groups} group{'s' * (groups > 1)}")
            data_dir = Path(tempfile.mkdtemp(dir=self._folder))
            nodes: list[Child] = []
            own_ending = ending.enter_context(ExitStack())
            try:
                with killed_after(LIMIT_SECONDS, nodes):
                    nodes.extend(map(own_ending.enter_context, peer.start(data_dir, groups)))
                    cluster = Throughput(nodes, self._baseline, self._seconds)
                    cluster.wait_leaders(range(1, groups + 1))
            except (SystemExit, OSError) as error:
                own_ending.close()
                self._skip(peer, str(error))
            else:
                running.append(Running(peer, nodes, cluster, own_ending))
        return running

    def _run_rounds(self, systems: Sequence[Running], loads: Sequence[Clients]) -> None:
        baseline = Throughput([], self._baseline, self._seconds)
        for number in range(1, ROUNDS + 1):
            for load in loads:
                self._log(f"round {number} of {ROUNDS}: {load.name}")
                self._rounds["floor", load.name].append(baseline.measure_baseline(load))
                for system in systems:
                    if system.peer.name not in self.left_out:
                        try:
                            self._measure(system, load)
                        except (SystemExit, OSError) as error:
                            system.ending.close()
                            self._skip(system.peer, str(error))

    def _measure(self, system: Running, load: Clients) -> None:
        peer, place = system.peer, (system.peer.name, load.name)
        with killed_after(LIMIT_SECONDS, system.nodes):
            figures, errors = system.cluster.measure_nodes(load)
            self._rounds[place].append(figures)
            self._errors[place] += errors
            if peer.is_server:
                self._cores[place] = max(self._cores[place], system.nodes[0].call("cores"))
        if not peer.is_synced:
            os.sync()  # or writeback would disturb the next system's measurement

    def result(self) -> dict[str, Any]:
        """Return the medians."""
        baseline = {"name": "floor", "version": "", "is_synced": True, "setting": "no consensus"}
        peers = [
            {
                "name": peer.name,
                "version": self._versions[peer.name],
                "is_synced": peer.is_synced,
                "setting": peer.setting,
            }
            for peer in PEERS
            if any(name == peer.name for name, _ in self._rounds)
        ]
        return {
            **environment(),
            "rounds": ROUNDS,
            "seconds": self._seconds,
            "systems": [
                {**peer, "loads": self._loads(str(peer["name"]))} for peer in (*peers, baseline)
            ],
            "left_out": self.left_out,
        }

    def _loads(self, name: str) -> dict[str, dict[str, float]]:
        found = {}
        for load in LOADS:
            if rounds := self._rounds.get((name, load.name)):
                figures = median(rounds)
                found[load.name] = {
                    "per_second": round(figures.per_second, 1),
                    "p50_ms": round(figures.p50_us / 1000, 3),
                    "p99_ms": round(figures.p99_us / 1000, 3),
                    "errors": self._errors[name, load.name],
                    "client_cores": round(self._cores[name, load.name], 2),
                }
        return found


def environment() -> dict[str, str]:
    """Return where and when the benchmark runs."""
    return {
        "machine": f"{os.cpu_count()} cores, Linux {platform.release().partition('-')[0]}",
        "python": platform.python_version(),
        "date": time.strftime("%Y-%m-%d"),
    }


def run_peers(seconds: float, groups: int, folder: Path, page: Path | None) -> dict[str, Any]:
    """Compare all systems, then run the ``scale`` scenario with `groups` groups. Update `page` if
    given.
    """
    written = None if page is None else Page(page)
    with ExitStack() as ending:
        comparison = Comparison(folder, start_baseline(ending, folder), seconds / ROUNDS)
        comparison.run()
    at_scale = scale.run_scale(groups, seconds, folder)
    result = comparison.result()
    result |= {"targets": targets(result["systems"]) | at_scale.pop("targets"), "scale": at_scale}
    if written is not None:
        table = [markdown(cells(result)), *notes(result)]
        written.write(
            result,
            systems="\n\n".join(table),
            scale=markdown(scale.cells(at_scale)),
            steps=_trace(),
        )
    return result


def targets(systems: Sequence[dict[str, Any]]) -> dict[str, bool]:
    """Return whether each target relative to another system was met. Targets for skipped systems
    are omitted.
    """
    loads = {system["name"]: system["loads"] for system in systems}
    found = {}
    for other, load, figure, is_reached, text in (
        ("etcd", "1 in sequence", "p50_ms", le, "a single write takes no longer than"),
        ("hashicorp/raft", "1 in sequence", "p50_ms", le, "a single write takes no longer than"),
        ("hashicorp/raft", "500 in flight", "per_second", _is_far_ahead, "1.5 times as many as"),
        ("NATS", "500 on 500 groups", "per_second", gt, "more writes than"),
    ):
        ours, theirs = (loads.get(name, {}).get(load) for name in ("trioraft", other))
        if ours and theirs:
            found[f"{load}: {text} with {other}"] = is_reached(ours[figure], theirs[figure])
    return found


def _is_far_ahead(ours: float, theirs: float) -> bool:
    return ours >= 1.5 * theirs


def _trace() -> str:
    """Return the per-task trace of a proposal as a Markdown table."""
    program = str(Path(__file__).with_name("trace_proposal.py"))
    traced = subprocess.run(
        [sys.executable, program, "--steps"], stdout=subprocess.PIPE, text=True, check=True
    )
    return traced.stdout


def cells(result: dict[str, Any]) -> list[list[str]]:
    """Return the header and a row per system. Cells can have two lines."""
    rows = [["system", "synced", *(load.name for load in LOADS)]]
    for system in result["systems"]:
        synced = "yes" if system["is_synced"] else "no"
        label = "baseline" if system["name"] == "floor" else system["name"]
        name = f"{label}\n{system['version']}".strip()
        found = (system["loads"].get(load.name) for load in LOADS)
        rows.append([name, f"{synced}\n{system['setting']}", *map(_cell, found)])
    return rows


def _cell(figures: dict[str, float] | None) -> str:
    if figures is None:
        return ""
    mark = " *" if figures["client_cores"] > CLIENT_CORES else ""
    p50, p99 = (_short(figures[name]) for name in ("p50_ms", "p99_ms"))
    return f"{figures['per_second']:,.0f}{mark}\n{p50}, {p99}"


def _short(milliseconds: float) -> str:
    """Format with three significant digits, or as whole milliseconds from 100 up."""
    return f"{milliseconds:.3g}" if milliseconds < 100 else f"{milliseconds:.0f}"


def draw(result: dict[str, Any]) -> Table:
    """Return the table for a terminal."""
    head, *rows = cells(result)
    title = "writes per second, then p50 and p99 in ms; 128-byte commands, three processes"
    table = Table(*head, title=title, caption="\n".join(notes(result)), show_lines=True)
    for row in rows:
        table.add_row(*row)
    return table


def notes(result: dict[str, Any]) -> list[str]:
    """Return the footnotes of the table."""
    where = f"{result['machine']}, Python {result['python']}, {result['date']}."
    how = f"Medians of {result['rounds']} rounds of {result['seconds']:g} s per load."
    loads = [load for system in result["systems"] for load in system["loads"].values()]
    limit = "*: the clients were the bottleneck, not the servers."
    return [
        f"{where} {how}",
        *([limit] if any(load["client_cores"] > CLIENT_CORES for load in loads) else []),
        *(f"Skipped: {name}: {reason}" for name, reason in result["left_out"].items()),
    ]
