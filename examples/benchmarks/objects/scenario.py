"""Measures the rows in alternating rounds, and formats the table."""

from __future__ import annotations

import importlib.metadata
import statistics
import tempfile
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from launcher.report import PlainReporter

from benchmarks import peers
from benchmarks.child import killed_after
from benchmarks.objects.loads import Load
from benchmarks.objects.rows import BEFORE, OWN, Row, sections
from benchmarks.objects.systems import Peer, Trioraft, export
from benchmarks.page import markdown

ROUNDS = 5
LIMIT_SECONDS = 180.0
"""The time limit for one round of one load, on top of its duration. Includes starting processes."""
PEERS = {"etcd": (peers.find_etcd, "aetcd"), "NATS": (peers.find_synced_nats, "nats-py")}


class Comparison:
    """The systems to compare, and their figures so far."""

    def __init__(self, folder: Path, seconds: float) -> None:
        """
        Args:
            seconds: the duration of each load in each round.
        """
        self._folder, self._seconds = folder, seconds
        self._log = PlainReporter().event
        self._libraries: dict[str, Path | None] = {OWN: None}
        self.versions = {OWN: importlib.metadata.version("trioraft")}
        self.left_out: list[str] = []
        self.errors = Counter[str]()

    def add_commit(self, commit: str) -> None:
        library = self._libraries[BEFORE] = Path(tempfile.mkdtemp(dir=self._folder)).resolve()
        self.versions[BEFORE] = export(commit, library)

    def add_peers(self) -> None:
        for name, (find_server, client) in PEERS.items():
            try:
                server = find_server(self._folder)
                version = peers.package(client)(self._folder)
            except peers.Missing as missing:
                self._skip(name, missing)
            else:
                self.versions[name] = f"{server}, {client} {version}"

    def _skip(self, what: str, reason: object) -> None:
        self.left_out.append(f"{what}: {reason}")
        self._log(f"{what} is skipped: {reason}")

    def measure(self, section: str, rows: Sequence[Row]) -> list[dict[str, Any]]:
        """Measure rows on new clusters. A system that fails has no figures in these rows."""
        order = [
            *dict.fromkeys(
                (name, load) for row in rows for name in self.versions for load in row.loads(name)
            )
        ]
        rounds = defaultdict[tuple[str, Load], list[float]](list)
        systems: dict[str, Trioraft | Peer] = {}
        with ExitStack() as ending:
            endings = {name: ending.enter_context(ExitStack()) for name, _ in order}
            for number in range(1, ROUNDS + 1):
                for name, load in order:
                    if name not in endings:
                        continue
                    try:
                        if name not in systems:
                            systems[name] = self._start(name, endings[name])
                        with killed_after(LIMIT_SECONDS + self._seconds, systems[name].children):
                            figure = load(systems[name], self._seconds)
                    except (SystemExit, OSError) as error:
                        endings.pop(name).close()
                        self._skip(f"{name} ({section})", error)
                    else:
                        rounds[name, load].append(figure)
                        self._log(f"round {number} of {ROUNDS}: {name}: {load}: {_number(figure)}")
                order.reverse()
        self.errors.update({name: system.errors for name, system in systems.items()})
        medians = {
            place: statistics.median(figures)
            for place, figures in rounds.items()
            if place[0] in endings
        }
        return [row.result(medians) for row in rows]

    def _start(self, name: str, ending: ExitStack) -> Trioraft | Peer:
        data_dir = Path(ending.enter_context(tempfile.TemporaryDirectory(dir=self._folder)))
        if name in self._libraries:
            return Trioraft(ending, data_dir, self._libraries[name])
        return Peer(ending, data_dir, name)


def run_objects(
    seconds: float, folder: Path, *, names: Sequence[str], before: str | None, with_peers: bool
) -> dict[str, Any]:
    """Run the scenario; return the figures and the targets.

    Args:
        seconds: the total duration of each load, over all rounds.
        names: the sections to measure; all if empty.
        before: a commit to measure in the same rounds.
    """
    comparison = Comparison(folder, seconds / ROUNDS)
    if before is not None:
        comparison.add_commit(before)
    if with_peers:
        comparison.add_peers()
    rows = [
        result
        for name, section in sections().items()
        if not names or name in names
        for result in comparison.measure(name, section)
    ]
    return {
        **peers.environment(),
        "rounds": ROUNDS,
        "seconds": seconds / ROUNDS,
        "versions": comparison.versions,
        "rows": rows,
        "errors": dict(+comparison.errors),
        "left_out": comparison.left_out,
        "targets": {
            row["load"]: bool(row["is_reached"])
            for row in rows
            if row["ratio"] is not None or OWN not in row["figures"]
        },
    }


def table(result: dict[str, Any], *, for_page: bool = False) -> str:
    """Return the Markdown table and its footnotes. A page omits targets and the earlier commit."""
    versions = {
        name: version
        for name, version in result["versions"].items()
        if not for_page or name != BEFORE
    }
    cells = [["load", *versions, "ratio", "target"]]
    for row in result["rows"]:
        if for_page and not row["is_on_page"]:
            continue
        figures = (_cell(row["figures"].get(name, []), row["unit"]) for name in versions)
        against = "" if row["against"] == OWN else f" {row['against']}"
        has_ratio = row["ratio"] is not None and row["against"] in versions
        ratio = f"{row['ratio']:.2f}×{against}" if has_ratio else ""
        missed = ", missed" if row["is_reached"] is False else ""
        cells.append([row["load"], *figures, ratio, f"{row['target']}×{missed}"])
    if for_page:
        cells = [line[:-1] for line in cells]
    systems = "; ".join(f"{name}: {version}" for name, version in versions.items())
    where = f"{result['machine']}, Python {result['python']}, {result['date']}."
    how = f"Medians of {result['rounds']} alternating rounds of {result['seconds']:g} s per load."
    notes = [
        f"{where} {how}\n{systems}.",
        *(f"{name}: {count:,} calls failed." for name, count in result["errors"].items()),
        *(f"Skipped: {reason}" for reason in result["left_out"]),
    ]
    return "\n\n".join([markdown(cells), *notes])


def _cell(figures: Sequence[float], unit: str) -> str:
    if not figures:
        return ""
    return " / ".join(map(_number, figures)) + (unit if unit == "/s" else f" {unit}")


def _number(figure: float) -> str:
    return f"{figure:.3g}" if figure < 100 else f"{figure:,.0f}"
