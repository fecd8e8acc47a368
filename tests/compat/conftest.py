from __future__ import annotations

import functools
from collections.abc import Callable
from pathlib import Path

import pytest

from .releases import ROOT, NoHistoryError, unpack


@pytest.fixture(scope="session")
def release(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """Return the checkout of a release. Without history the test is skipped with that reason."""

    @functools.cache
    def checkout(commit: str) -> Path:
        path = tmp_path_factory.mktemp(commit)
        try:
            unpack(path, commit)
        except NoHistoryError as error:
            if (ROOT / ".git").exists() and not (ROOT / ".git/shallow").exists():
                raise  # a full clone has every release
            pytest.skip(str(error))
        return path

    return checkout
