"""Selects the *short run* of ``nox -s tests``, and the sample of slow tests for ``nox -s long``.

A test is `short` because of where it is, and never because of a measured duration.
"""

from __future__ import annotations

import zlib
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.plugins.clocks import is_real
from tests.support.plugins.limits import TIME_LIMIT, time_limit

SHORT = ("conformance", "core", "features", "sessions", "wire", "test_guard.py", "test_readme.py")
"""The layers without I/O, the main tests of each feature, and the guard that they rely on."""

README_EXAMPLE = "tests/test_readme.py::test_the_commands_and_programs_run_as_printed[README.md]"
"""The only real test of the short run."""

_SHORT_PATHS = tuple(f"{ROOT}/tests/{name}/" for name in SHORT)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--sample",
        type=int,
        metavar="N",
        help="of the slow tests, run only a fixed sample of N, each from a different file",
    )


def _has_short_tests(path: Path) -> bool:
    return f"{path}/".startswith(_SHORT_PATHS)


def is_short(item: pytest.Item) -> bool:
    if is_real(item) or item.get_closest_marker("slow"):
        return item.nodeid == README_EXAMPLE
    return _has_short_tests(item.path)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep ``-m short`` from importing the other tests, which takes about as long as its run."""
    if config.option.markexpr == "short" and collection_path.parent == ROOT / "tests":
        return not _has_short_tests(collection_path) or None  # False would overrule `--ignore`
    return None


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]):
    for item in filter(is_short, items):
        item.add_marker("short")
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
