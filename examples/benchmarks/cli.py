"""Command line of ``bench.py``."""

from __future__ import annotations

import argparse
import json
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from kv_node.paths import typed_path
from rich.console import Console
from rich.table import Table

from benchmarks import peers, reads, scale, throughput
from benchmarks.clients import run_clients
from benchmarks.groups import run_groups
from benchmarks.named import add_sizes, run_named
from benchmarks.objects import scenario as objects
from benchmarks.objects.rows import sections
from benchmarks.page import PARTS, Page
from benchmarks.quic import run_quic
from benchmarks.snapshot import run_snapshot
from benchmarks.strict import run_strict
from benchmarks.tls import run_tls
from benchmarks.transactions import run_transactions
from benchmarks.variants import run_variants
from benchmarks.years import run_years

SCENARIOS = (
    "throughput",
    "years",
    "groups",
    "scale",
    "named",
    "snapshot",
    "tls",
    "quic",
    "clients",
    "objects",
    "transactions",
    "strict",
    "variants",
)
LIMITS = {
    "seconds": (1, 600),
    "proposals": (1_000, 1_000_000_000),
    "groups": (10, 100_000),
    "bytes": (1 << 20, 1 << 40),
}


def parse_arguments(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(description="Benchmark a cluster on this host.")
    parser.add_argument(
        "--scenario",
        choices=SCENARIOS,
        default=SCENARIOS[0],
        help="what to measure (default %(default)s)",
    )
    parser.add_argument(
        "--peers",
        nargs="?",
        const="",
        metavar="PAGE",
        help="compare with other systems; optionally write the results into this docs page",
    )
    parser.add_argument(
        "--before",
        metavar="COMMIT",
        help="in objects, also measure this commit of the library, in the same rounds",
    )
    parser.add_argument(
        "--rows",
        nargs="+",
        choices=sections(),
        default=[],
        metavar="NAME",
        help="in objects, measure only these rows: %(choices)s",
    )
    parser.add_argument(
        "--pythons",
        nargs="+",
        type=typed_path,
        default=[],
        metavar="PATH",
        help="in variants, also measure these interpreters, each with '.[examples]' installed",
    )
    parser.add_argument(
        "--seconds",
        type=float,
        default=5.0,
        help="duration of each load, excluding warm-up (default %(default)g)",
    )
    parser.add_argument(
        "--proposals",
        type=int,
        default=200_000,
        help="number of proposals in years (default %(default)s)",
    )
    parser.add_argument(
        "--groups",
        type=int,
        default=10_000,
        help="number of groups in groups and scale (default %(default)s)",
    )
    add_sizes(parser)
    parser.add_argument(
        "--bytes",
        type=int,
        default=1 << 30,
        help="size of the state in snapshot (default %(default)s)",
    )
    parser.add_argument(
        "--json", action="store_true", help="print the result as JSON on the last line of stdout"
    )
    parser.add_argument(
        "--check", action="store_true", help="exit with status 1 if a target is missed"
    )
    parser.add_argument(
        "--data-dir",
        type=typed_path,
        help="a directory on the disk to measure (default: temporary)",
    )
    given = parser.parse_args(arguments)
    for name, (low, high) in LIMITS.items():
        if not low <= getattr(given, name) <= high:
            parser.error(f"--{name} must be from {low} to {high}")
    if (given.before or given.rows) and given.peers is None and given.scenario != "objects":
        parser.error("--before and --rows need --scenario objects or --peers")
    if given.pythons and (given.peers is not None or given.scenario != "variants"):
        parser.error("--pythons needs --scenario variants, without --peers")
    return given


def run(given: argparse.Namespace, data_dir: Path) -> dict[str, Any]:
    """Run one scenario or the comparison, and return its results, including ``targets``."""
    page = typed_path(given.peers) if given.peers else None
    if given.scenario == "objects":
        return _run_objects(given, data_dir, page and Page(page, ["objects"]))
    if given.peers is not None:
        calls = _run_objects(given, data_dir, page and Page(page, PARTS))
        result = peers.run_peers(given.seconds, given.groups, data_dir, page)
        return result | {"targets": calls.pop("targets") | result["targets"], "objects": calls}
    match given.scenario:
        case "years":
            return run_years(given.proposals, data_dir)
        case "groups":
            return run_groups(given.groups, data_dir)
        case "scale":
            return scale.run_scale(given.groups, given.seconds, data_dir)
        case "named":
            return run_named(given.sizes, data_dir)
        case "snapshot":
            return run_snapshot(given.bytes, data_dir)
        case "tls":
            return run_tls(given.seconds, data_dir)
        case "quic":
            return run_quic(given.seconds, data_dir)
        case "clients":
            return run_clients(given.seconds, data_dir)
        case "strict":
            return run_strict(given.seconds)
        case "transactions":
            return run_transactions(given.seconds, data_dir)
        case "variants":
            return run_variants(given.pythons, given.seconds, data_dir)
    return throughput.run_throughput(given.seconds, data_dir)


def _run_objects(given: argparse.Namespace, data_dir: Path, page: Page | None) -> dict[str, Any]:
    result = objects.run_objects(
        given.seconds,
        data_dir,
        names=given.rows,
        before=given.before,
        with_peers=given.peers is not None,
    )
    if page is not None and page.has("objects"):
        page.replace(objects=objects.table(result, for_page=True))
    return result


def draw(result: dict[str, Any]) -> Table:
    """Build a table with a row per figure."""
    table = Table(show_header=False)
    table.add_column()
    table.add_column(justify="right")
    for name, value in _figures("", result):
        table.add_row(name, value)
    return table


def _figures(prefix: str, value: Any) -> Iterator[tuple[str, str]]:
    if isinstance(value, dict):
        for name, inner in value.items():
            if name not in ("targets", "timeline"):
                yield from _figures(f"{prefix} {name.replace('_', ' ')}".strip(), inner)
    else:
        yield (
            prefix,
            f"{value:,}"
            if isinstance(value, int | float) and not isinstance(value, bool)
            else str(value),
        )


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a benchmark and print the results; return the exit status."""
    given = parse_arguments(arguments)
    with tempfile.TemporaryDirectory(prefix="trioraft-bench-", dir=given.data_dir) as path:
        result = run(given, Path(path))
    reached = result["targets"]
    if given.json:
        print(json.dumps(result))
    else:
        console = Console(highlight=False)
        if given.scenario == "objects":
            print(objects.table(result), end="\n\n")
        elif given.peers is not None:
            print(objects.table(result["objects"]), end="\n\n")
            console.print(peers.draw(result), scale.draw(result["scale"]))
        elif given.scenario == "scale":
            console.print(scale.draw(result))
        elif given.scenario == "throughput":
            console.print(throughput.draw(result["scenarios"]), reads.draw(result["reads"]))
        else:
            console.print(draw(result))
        for text, is_reached in reached.items():
            console.print(
                f"{'[green]reached[/green]' if is_reached else '[red]missed[/red]'}: {text}"
            )
    return 1 if given.check and not all(reached.values()) else 0
