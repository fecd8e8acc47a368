"""A restored object behaves like the other replicas, beyond having equal attributes."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.replicated.kit import OneLog, through_bytes
from trioraft import ConfigError, Replicated, WireError, command


class Store(Replicated):
    def __init__(self) -> None:
        self.by_name: dict[str, Any] = {}
        self.by_number: dict[int, Any] = {}
        self.limit = 5

    @command
    def add_twice(self, name: str, number: int) -> None:
        self.by_name[name] = self.by_number[number] = {"count": 0}

    @command
    def add(self, name: str, number: int) -> None:
        self.by_name[name] = {"count": 0}
        self.by_number[number] = name

    @command
    def remove_twin(self, number: int) -> None:
        del self.by_number[number]

    @command
    def lift_limit(self) -> None:
        del self.limit


def restored(store: Store) -> Store:
    other = Store()
    OneLog(other)
    other.restore(through_bytes(store.snapshot()))
    return other


async def test_a_shared_mutable_value_prevents_snapshots_until_removed() -> None:
    store = Store()
    OneLog(store)
    await store.add_twice("a", 1)
    # Restoring would split the shared dict in two, and an update would change only one copy.
    with pytest.raises(
        WireError, match="attribute 'by_number' of Store: a dict that is in the state twice"
    ):
        store.snapshot()
    await store.remove_twin(1)
    await store.add("b", 2)
    assert (
        vars(restored(store))
        == vars(store)
        == {"by_name": {"a": {"count": 0}, "b": {"count": 0}}, "by_number": {2: "b"}, "limit": 5}
    )


@pytest.mark.parametrize(
    "inside",
    [lambda shared: [shared, shared], lambda shared: {1: (shared,), 2: (shared,)}],
    ids=["list", "tuple"],
)
def test_sharing_is_detected_within_one_attribute(inside: Any) -> None:
    store = Store()
    store.by_name["x"] = inside([1])
    with pytest.raises(WireError, match="a list that is in the state twice"):
        store.snapshot()


def test_immutable_values_may_be_shared() -> None:
    store = Store()
    shared = (1, ("a", b"b"))
    store.by_name = {"x": shared, "y": [shared, shared]}
    assert vars(restored(store)) == vars(store)


class Twice(Replicated):
    def __init__(self) -> None:
        self.one = self.other = list[int]()


def test_shared_values_in_the_initial_state_are_rejected() -> None:
    with pytest.raises(
        ConfigError, match="attribute 'other' of Twice: a list that is in the state twice"
    ):
        OneLog(Twice())


async def test_a_deleted_attribute_stays_deleted() -> None:
    store = Store()
    OneLog(store)
    await store.lift_limit()
    other = restored(store)
    assert vars(other) == vars(store) == {"by_name": {}, "by_number": {}}
    assert vars(restored(other)) == vars(store), "and is so in its snapshots"
