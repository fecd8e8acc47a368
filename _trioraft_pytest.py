"""The pytest plugin of trioraft: the `raft_cluster` fixture and the ``--record`` option.

pytest loads this module in every run in an environment that has trioraft installed. It lives
outside the package and imports trioraft only on use, so other test suites do not pay for it.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractAsyncContextManager

    from trioraft.testing import RaftCluster


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add ``--record``, or ``--raft-record`` if another plugin has taken that name."""
    group = parser.getgroup("trioraft")
    text = "write an HTML timeline of the last test cluster to FILE"
    try:
        group.addoption("--record", metavar="FILE", dest="raft_record", help=text)
    except ValueError:
        group.addoption("--raft-record", metavar="FILE", dest="raft_record", help=text)


def pytest_configure(config: pytest.Config) -> None:
    """Validate ``--record``, and pass it to test clusters through the environment."""
    page = config.getoption("raft_record", None)
    if page:
        from trioraft import ConfigError
        from trioraft.testing._timeline import RECORD, page_path

        try:
            os.environ[RECORD] = str(page_path(page))
        except ConfigError as error:
            raise pytest.UsageError(f"--record: {error}") from None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark tests that use the fixture for pytest-trio, so that they run without `trio_mode`."""
    for item in items:
        if "raft_cluster" in getattr(item, "fixturenames", ()):
            item.add_marker("trio")


@pytest.fixture
def raft_cluster() -> Callable[..., AbstractAsyncContextManager[RaftCluster[Any]]]:
    """Provide `trioraft.testing.raft_cluster`."""
    from trioraft import testing

    return testing.raft_cluster
