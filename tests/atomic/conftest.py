"""Fixtures for the tests of transactions."""

import pytest

from trioraft.manager.courier import _courier


@pytest.fixture(params=[True, False], ids=["commit", "abort"])
def commits(request, monkeypatch):
    """Whether the transaction commits. Its coordinator does not time out."""
    monkeypatch.setattr(_courier, "TRANSACTION_TIMEOUT", 1000)
    return request.param
