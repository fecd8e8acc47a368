"""`SortedDict` behaves like a sorted dict, and its copies are independent."""

from __future__ import annotations

import random
from typing import Any

import pytest

from tests.support.replicated.kit import OneLog, through_bytes
from trioraft import Replicated, command
from trioraft.objects import SortedDict
from trioraft.replicated.values import _values


def test_sorted_dict_matches_a_dict(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_values, "LEAF_MAX", 4)
    rng = random.Random(1)
    ours, plain = SortedDict[int, Any](), dict[int, Any]()
    copies: list[tuple[SortedDict[int, Any], dict[int, Any]]] = []
    for step in range(4000):
        key = rng.randrange(100)
        if rng.random() < (0.7 if step % 1000 < 500 else 0.3):
            ours[key] = plain[key] = step
        else:
            assert ours.pop(key, None) == plain.pop(key, None)
        if rng.random() < 0.02:
            copies.append((ours.copy(), plain.copy()))
            if rng.random() < 0.5:  # continue with the copy; the original must not change
                copies[-1], ours = (ours, plain.copy()), copies[-1][0]
        items = sorted(plain.items())
        assert list(ours.items_from()) == items
        assert list(ours) == [key for key, _ in items]
        assert list(ours.items_from(key)) == [item for item in items if item[0] >= key]
        assert (ours.first(), len(ours), ours.get(key), key in ours) == (
            items[0] if items else None,
            len(plain),
            plain.get(key),
            key in plain,
        )
    assert len(copies) > 50
    for copy, expected in copies:
        assert list(copy.items_from()) == sorted(expected.items())


class Store(Replicated):
    def __init__(self) -> None:
        self.rows: SortedDict[str, Any] = SortedDict()

    @command
    def put(self, key: str, value: Any) -> None:
        self.rows[key] = value


async def test_a_sorted_dict_attribute_survives_a_snapshot() -> None:
    store, other = Store(), Store()
    OneLog(store)
    for number in range(3000):
        await store.put(f"{number:04}", [number, ("x" * 40,)])
    snapshot, digest = store.snapshot(), store.digest()
    await store.put("0007", None)
    other.restore(through_bytes(snapshot))
    assert other.rows["0007"] == [7, ("x" * 40,)]
    assert type(other.rows) is SortedDict
    assert digest() == other.digest()() != store.digest()()
    other.rows["0007"] = None
    assert store.digest()() == other.digest()(), "the leaves do not matter"
