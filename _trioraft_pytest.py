"""The pytest plugin of trioraft: the fixtures `raft_cluster` and `raft_server`, and ``--record``.

pytest loads this module in every run in an environment that has trioraft installed. It lives
outside the package and imports trioraft only on use, so other test suites do not pay for it.
"""

from __future__ import annotations

import inspect
import os
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from contextlib import AbstractAsyncContextManager

    from trioraft import Replicated
    from trioraft.testing import RaftCluster, RaftServer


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
    """Mark async tests that use the fixture for pytest-trio, so that they run without `trio_mode`.

    A test that pytest-asyncio has claimed is left alone, because both plugins would wrap it.
    """
    for item in items:
        if _is_async_user(item) and _has_pytest_trio(item) and not _is_marked(item, "asyncio"):
            item.add_marker("trio")


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Reject a cluster test that both pytest-asyncio and pytest-trio have claimed. It would fail
    before its first line, with an error that names neither.
    """
    if not (_is_marked(item, "asyncio") and _is_marked(item, "trio") and _has_pytest_trio(item)):
        return
    code = getattr(getattr(item, "obj", None), "__code__", None)
    if _is_async_user(item) or "raft_cluster" in getattr(code, "co_names", ()):
        from trioraft.testing.cluster._cluster import NEEDS_TRIO

        pytest.fail(NEEDS_TRIO, pytrace=False)


def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> None:
    """Explain what is missing if no plugin runs an async test that uses the fixture."""
    is_left_over = inspect.iscoroutinefunction(pyfuncitem.obj) and not _has_pytest_trio(pyfuncitem)
    if is_left_over and _is_async_user(pyfuncitem):
        pytest.fail(
            "raft_cluster runs on Trio, and no plugin runs this async test: pip install"
            " pytest-trio",
            pytrace=False,
        )


def _is_async_user(item: pytest.Item) -> bool:
    """Whether a test is async, and uses the fixture."""
    if "raft_cluster" not in getattr(item, "fixturenames", ()):
        return False
    test = getattr(item, "obj", None)
    if hasattr(test, "hypothesis"):
        test = test.hypothesis.inner_test  # type: ignore[union-attr]  # checked above
    return inspect.iscoroutinefunction(test)


def _has_pytest_trio(item: pytest.Item) -> bool:
    return any(map(item.config.pluginmanager.has_plugin, ("trio", "pytest_trio.plugin")))


def _is_marked(item: pytest.Item, name: str) -> bool:
    return item.get_closest_marker(name) is not None


@pytest.fixture
def raft_cluster() -> Callable[..., AbstractAsyncContextManager[RaftCluster[Any]]]:
    """Provide `trioraft.testing.raft_cluster`."""
    from trioraft import testing

    return testing.raft_cluster


@pytest.fixture
def raft_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., RaftServer]]:
    """Provide a function that starts a `trioraft.testing.RaftServer` for the given classes.

    Until the test ends, ``connect()`` without addresses reaches that cluster.
    """
    from trioraft.testing._server import CLUSTER_ID, open_server

    def start(*classes: type[Replicated]) -> RaftServer:
        server = servers.enter_context(open_server(classes))
        monkeypatch.setenv("TRIORAFT_NODE", ",".join(server.addresses))
        monkeypatch.setenv("TRIORAFT_CLUSTER", CLUSTER_ID)
        monkeypatch.delenv("TRIORAFT_CERTIFICATES", raising=False)
        return server

    with ExitStack() as servers:
        yield start
