"""The pytest plugin, which pytest finds by itself: the fixture `raft_cluster`, and `--record`."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Any

import pytest

from .._errors import ConfigError
from ._timeline import RECORD, page_path
from .cluster import RaftCluster, raft_cluster as _raft_cluster


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option by which clusters under test write a time line."""
    group = parser.getgroup("trioraft")
    text = "write what happened in the last cluster under test to a page"
    try:
        group.addoption("--record", metavar="FILE", dest="raft_record", help=text)
    except ValueError:  # another plugin has that name
        group.addoption("--raft-record", metavar="FILE", dest="raft_record", help=text)


def pytest_configure(config: pytest.Config) -> None:
    """Hand the option on to the clusters."""
    page = config.getoption("raft_record", None)
    if page:
        try:
            os.environ[RECORD] = str(page_path(page))
        except ConfigError as error:
            raise pytest.UsageError(f"--record: {error}") from None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Have pytest-trio run the tests that use a cluster, whether its `trio_mode` is on or not."""
    for item in items:
        if "raft_cluster" in getattr(item, "fixturenames", ()):
            item.add_marker("trio")


@pytest.fixture
def raft_cluster() -> Callable[..., AbstractAsyncContextManager[RaftCluster[Any]]]:
    """`trioraft.testing.raft_cluster`."""
    return _raft_cluster
