"""Command line of ``cluster.py``."""

from __future__ import annotations

import argparse
import math
import secrets
import signal
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import attrs
import trio
from kv_node.log_limits import add_limits, read_limits
from kv_node.paths import typed_path

from launcher.nodes import ClusterNodes, StartError
from launcher.report import Reporter, open_reporter, print_result
from launcher.run import ClusterOptions, ClusterRun

EXIT_FAILED, EXIT_USAGE = 1, 2
CHURN_NODES = 5


def parse_arguments(
    arguments: Sequence[str] | None = None,
) -> tuple[ClusterOptions, Path | None, bool]:
    """Return the options of the run, the data directory, and whether to print JSON."""
    defaults = ClusterOptions()
    parser = argparse.ArgumentParser(
        description=(
            "Run a Multi-Raft cluster under load, with faults, and check that nothing is lost."
        ),
        epilog=(
            "The run fails if a data directory exceeds one of these bounds. Shared log: 4 files of"
            " 1.25 times --log-file-size. Segment files: 2.5 times --snapshot-entries entries per"
            " group, plus 2 log files. Snapshots: 3 per group. The result shows their sum."
        ),
    )
    parser.add_argument(
        "--nodes",
        type=int,
        help=f"number of nodes (default {defaults.nodes}; {CHURN_NODES} with --churn)",
    )
    parser.add_argument(
        "--groups",
        type=int,
        default=defaults.groups,
        help="number of Raft groups (default %(default)s)",
    )
    parser.add_argument(
        "--seconds",
        type=_seconds,
        default=defaults.seconds,
        help="duration of the load, or 0 to run until Ctrl-C (default %(default)g)",
    )
    parser.add_argument(
        "--clients",
        type=int,
        default=defaults.clients,
        help="number of clients, each with one write in flight (default %(default)s)",
    )
    parser.add_argument(
        "--kill-every",
        type=_seconds,
        metavar="SECONDS",
        help="kill -9 a random node at this interval, and restart it 2 s later",
    )
    parser.add_argument(
        "--stop-every",
        type=_seconds,
        metavar="SECONDS",
        help="SIGSTOP a random node at this interval, and SIGCONT it 3 s later",
    )
    parser.add_argument(
        "--kill-all-at",
        type=_seconds,
        metavar="SECONDS",
        help="kill -9 all nodes at once, this long into the run",
    )
    parser.add_argument(
        "--lag",
        type=int,
        metavar="ENTRIES",
        help="kill -9 a random node, and restart it when every group is this far ahead",
    )
    parser.add_argument(
        "--churn",
        action="store_true",
        help=(
            "start each group on 3 nodes, then continuously change members, transfer leadership,"
            " force snapshots, and create and remove groups"
        ),
    )
    parser.add_argument(
        "--upgrade-from",
        type=typed_path,
        metavar="DIR",
        help=(
            "start the nodes from this checkout of another version, and do a rolling upgrade to"
            " the current one under load"
        ),
    )
    parser.add_argument(
        "--quic", action="store_true", help="connect the nodes over QUIC, with new certificates"
    )
    add_limits(parser)
    parser.add_argument(
        "--seed",
        type=int,
        help="random seed for faults and clients (default: random, and reported)",
    )
    parser.add_argument(
        "--data-dir",
        type=typed_path,
        help="keep the data here, and reuse it in later runs (default: temporary)",
    )
    parser.add_argument(
        "--json", action="store_true", help="print the result as JSON on the last line of stdout"
    )
    given = parser.parse_args(arguments)
    if given.nodes is None:
        given.nodes = CHURN_NODES if given.churn else defaults.nodes
    for name, low, high in (("nodes", 1, 15), ("groups", 1, 10_000), ("clients", 1, 1000)):
        if not low <= getattr(given, name) <= high:
            parser.error(f"--{name} must be from {low} to {high}, not {getattr(given, name)}")
    for name in ("kill_every", "stop_every"):
        interval = getattr(given, name)
        if interval is not None and interval <= 0:
            parser.error(f"--{name.replace('_', '-')} must be above 0")
        if interval is not None and given.nodes < 3:
            parser.error(
                f"--{name.replace('_', '-')} needs at least 3 nodes: a majority must stay up"
            )
    if given.upgrade_from is not None and (
        not (given.upgrade_from / "examples" / "raft_multi_node.py").is_file()
    ):
        parser.error(f"--upgrade-from: {given.upgrade_from} is not a checkout of trioraft")
    if given.upgrade_from is not None and (
        given.kill_every or given.stop_every or given.kill_all_at or given.lag or not given.seconds
    ):
        parser.error("--upgrade-from needs --seconds above 0, and excludes other faults")
    limits = read_limits(parser, given)
    if given.lag is not None and given.lag < 2 * limits.snapshot_entries:
        parser.error(
            f"--lag must be at least twice --snapshot-entries ({limits.snapshot_entries}), or the"
            " node may catch up without a snapshot"
        )
    if given.lag is not None and given.nodes < 3:
        parser.error("--lag needs at least 3 nodes: a majority must stay up")
    if given.churn and given.nodes < CHURN_NODES:
        parser.error(
            f"--churn needs at least {CHURN_NODES} nodes: 3 for a group's voters, and spare ones"
            " to add"
        )
    if given.churn and given.lag is not None:
        parser.error(
            "--lag and --churn exclude each other: a long outage would block membership changes"
        )
    options = ClusterOptions(
        nodes=given.nodes,
        groups=given.groups,
        seconds=given.seconds,
        clients=given.clients,
        kill_every=given.kill_every,
        stop_every=given.stop_every,
        kill_all_at=given.kill_all_at,
        lag=given.lag,
        churn=given.churn,
        upgrade_from=None if given.upgrade_from is None else given.upgrade_from.resolve(),
        quic=given.quic,
        limits=limits,
        seed=secrets.randbelow(1 << 31) if given.seed is None else given.seed,
    )
    return options, given.data_dir, given.json


def _seconds(text: str) -> float:
    value = float(text)
    if not math.isfinite(value) or value < 0:
        raise argparse.ArgumentTypeError(f"{text!r} is not a valid number of seconds")
    return value


@attrs.define
class Interrupts:
    """Tracks SIGINT and SIGTERM."""

    early_end: trio.Event = attrs.Factory(trio.Event)
    """Set by the first Ctrl-C after startup: stop the load and go on to the audit."""
    is_running: bool = False
    signal_number: int | None = None
    """The signal that aborted the run."""

    async def watch(
        self,
        everything: trio.CancelScope,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Handle signals until cancelled."""
        with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
            task_status.started()
            async for number in signals:
                if number == signal.SIGINT and self.is_running and not self.early_end.is_set():
                    self.early_end.set()
                    continue
                self.signal_number = number
                everything.cancel()


async def run(options: ClusterOptions, data_dir: Path, reporter: Reporter) -> dict[str, Any] | int:
    """Run the cluster; return the result, or the number of the signal that aborted it."""
    interrupts = Interrupts()
    result: dict[str, Any] = {}
    nodes = ClusterNodes(
        options.nodes,
        options.groups,
        data_dir,
        options.limits,
        reporter.event,
        replicas=options.replicas,
        project=options.upgrade_from,
        quic=options.quic,
    )
    async with trio.open_nursery() as nursery:
        await nursery.start(interrupts.watch, nursery.cancel_scope)
        try:
            await nodes.start()
            interrupts.is_running = True
            result = await ClusterRun(options, nodes, reporter, interrupts.early_end).run()
        finally:
            with trio.CancelScope(
                shield=True
            ):  # Bounded: each process gets a few seconds, then SIGKILL.
                await nodes.end()
        nursery.cancel_scope.cancel()
    return result if interrupts.signal_number is None else interrupts.signal_number


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a cluster; return the exit status."""
    options, kept_dir, as_json = parse_arguments(arguments)
    outcome: dict[str, Any] | int = EXIT_FAILED
    failures: list[str] = []
    with _open_data_dir(kept_dir) as data_dir:
        reporter = open_reporter(plain=as_json)
        try:
            reporter.event(
                f"{options.nodes} nodes, {options.groups} groups, {options.clients} clients; seed"
                f" {options.seed}; {data_dir}"
            )
            outcome = trio.run(run, options, data_dir, reporter)
        except* (StartError, OSError) as errors:
            failures = [str(error) for error in _leaves(errors)]
        finally:
            reporter.close()
    if failures:
        print("error:", *failures, sep="\n", file=sys.stderr)
        return EXIT_FAILED
    if isinstance(outcome, int):
        return 128 + outcome
    print_result(outcome, as_json=as_json)
    for problem in outcome["problems"] if as_json else ():
        print(problem, file=sys.stderr)
    return 0 if outcome["ok"] else EXIT_FAILED


@contextmanager
def _open_data_dir(kept: Path | None) -> Iterator[Path]:
    """Provide the given directory, or else a temporary one."""
    if kept is not None:
        kept.mkdir(parents=True, exist_ok=True)
        yield kept.resolve()
        return
    with tempfile.TemporaryDirectory(prefix="trioraft-") as path:
        yield Path(path)


def _leaves(group: BaseExceptionGroup[BaseException]) -> Iterator[BaseException]:
    for error in group.exceptions:
        if isinstance(error, BaseExceptionGroup):
            yield from _leaves(error)
        else:
            yield error
