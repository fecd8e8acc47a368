"""Divides the tests into three sets.

- The *short run* of ``nox -s tests`` has the tests that take little time, and the tests of real
  processes that are marked `smoke`, one per main feature.
- `long` tests are the other tests of real processes, and those listed in `LONG_TESTS`.
  ``--record-long`` updates that list from the durations of a run, so a new test is in the short run
  until it has been measured.
- `slow` tests are marked by hand. They are long variants of other tests, and CI runs a sample.
"""

from __future__ import annotations

import zlib
from collections import Counter
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.plugins.limits import TIME_LIMIT, time_limit

LONG_TESTS = ROOT / "tests/long_tests.txt"

LONG_SECONDS = 0.2
"""A test that takes longer than this, with its fixtures, is `long`."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--sample",
        type=int,
        metavar="N",
        help="of the slow tests, run only a fixed sample of N, each from a different file",
    )
    parser.addoption(
        "--record-long",
        action="store_true",
        help=f"update {LONG_TESTS.name} with the durations of this run",
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--record-long") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder())


def listed() -> set[str]:
    return {line for line in LONG_TESTS.read_text().splitlines() if not line.startswith("#")}


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]):
    long = listed()
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        if ("processes" in marks or item.nodeid in long) and not marks & {"smoke", "slow"}:
            item.add_marker("long")
    yield  # `-m` and `-k` deselect tests
    if (count := config.getoption("--sample")) is not None:
        keep_sample(config, items, count)


def keep_sample(config: pytest.Config, items: list[pytest.Item], count: int) -> None:
    """Deselect all but `count` slow tests. The choice depends only on test ids, and omits the tests
    that need more than the default time limit.
    """
    by_file: dict[Path, pytest.Item] = {}
    slow = {item for item in items if item.get_closest_marker("slow")}
    for item in sorted(slow, key=lambda item: (zlib.crc32(item.nodeid.encode()), item.nodeid)):
        if time_limit(item) <= TIME_LIMIT:
            by_file.setdefault(item.path, item)
    omitted = slow - {*[*by_file.values()][:count]}
    config.hook.pytest_deselected(items=[item for item in items if item in omitted])
    items[:] = [item for item in items if item not in omitted]


class Recorder:
    """Updates `LONG_TESTS` for the tests that have run."""

    def __init__(self) -> None:
        self.seconds = Counter[str]()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        is_marked = "processes" in report.keywords or "slow" in report.keywords
        self.seconds[report.nodeid] += 0 if is_marked else report.duration

    def pytest_sessionfinish(self) -> None:
        long = listed() - self.seconds.keys()
        long |= {test for test, seconds in self.seconds.items() if seconds > LONG_SECONDS}
        head = f"# Tests that take more than {LONG_SECONDS} s. See selection.py."
        LONG_TESTS.write_text("\n".join([head, *sorted(long), ""]))
