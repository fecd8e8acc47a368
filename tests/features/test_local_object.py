"""`LocalObject` calls method bodies directly."""

from __future__ import annotations

from typing import assert_type

import pytest

from trioraft import ConfigError, Replicated, WireError, command, query
from trioraft.testing import LocalObject


class Lease(Replicated):
    def __init__(self) -> None:
        self.end = 0.0

    @command
    def take(self, seconds: float) -> int:
        if self.context.time < self.end:
            raise KeyError("taken")
        self.end = self.context.time + seconds
        return self.context.index

    @command
    def leak(self) -> object:
        return object()

    @query
    def until(self) -> float:
        return self.end


def test_methods_run_with_a_time_that_the_test_controls() -> None:
    local = LocalObject(Lease(), time=100)
    assert_type(local.call(local.object.take, 5), int)
    assert local.call(local.object.until) == local.object.end == 105
    with pytest.raises(KeyError, match="taken"):
        local.call(local.object.take, seconds=5)
    local.time += 6
    assert local.call(local.object.take, 5) == 3


def test_unserializable_results_and_invalid_calls_are_rejected() -> None:
    local = LocalObject(Lease())
    with pytest.raises(WireError, match="the result of Lease.leak"):
        local.call(local.object.leak)
    with pytest.raises(TypeError, match="missing"):
        local.call(local.object.take)  # type: ignore[call-arg]  # on purpose
    for other in Lease().take, print:
        with pytest.raises(ConfigError, match="not a command or query of this object"):
            local.call(other, 1)  # type: ignore[arg-type]  # on purpose
