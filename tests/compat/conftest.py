from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from tests.support.compat.shared import checkout, require_history


@pytest.fixture(scope="session")
def release(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """Return the checkout of a release. Without history the test is skipped with that reason."""
    require_history()  # inside a Trio test, a skip would lose its reason
    return partial(checkout, tmp_path_factory)
