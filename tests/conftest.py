"""The plugins of the test suite, and the environment of every test."""

from __future__ import annotations

import gc
import os
from collections.abc import Iterator

import pytest

pytest.register_assert_rewrite("tests.support")

pytest_plugins = [
    "tests.support.plugins.clocks",
    "tests.support.plugins.crashes",
    "tests.support.plugins.limits",
    "tests.support.plugins.seeds",
    "tests.support.plugins.selection",
]

# Temporary directories may be on tmpfs, which nodes would warn about.
os.environ["TRIORAFT_ALLOW_TMPFS"] = "1"


def pytest_collection_finish() -> None:
    """Freeze the collected test items, so that garbage collections do not scan them again."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True, scope="session")
def _no_cluster_from_outside(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Hide the developer's own clusters, and the hash seed, from tests and their processes."""
    with pytest.MonkeyPatch.context() as patch:
        for name in ("TRIORAFT_NODE", "TRIORAFT_CLUSTER", "TRIORAFT_CERTIFICATES"):
            patch.delenv(name, raising=False)
        patch.delenv("PYTHONHASHSEED", raising=False)  # real nodes must agree without it
        patch.setenv("TRIORAFT_DEV_FILE", str(tmp_path_factory.mktemp("discovery") / "dev.json"))
        yield
