"""Round-robin between groups in `FairQueue`."""

from __future__ import annotations

import random
from collections import defaultdict

from trioraft._fairness import FairQueue


def queue_of(*items: str) -> FairQueue[str, str]:
    """Build a queue from items such as ``a1x30``, which belongs to group ``a`` and has 30 bytes."""
    queue = FairQueue[str, str]()
    for item in items:
        queue.put(item[0], item, int(item.partition("x")[2]))
    return queue


def test_items_that_fit_are_taken_in_arrival_order() -> None:
    queue = queue_of("a1x3", "a2x3", "b1x3", "a3x1")
    assert queue.take(10) == ["a1x3", "a2x3", "b1x3", "a3x1"]
    assert (queue.size, queue.count, queue.take(10)) == (0, 0, [])


def test_a_group_that_floods_the_queue_delays_others_by_one_item() -> None:
    queue = queue_of("a1x4", "a2x4", "a3x4", "a4x4", "b1x4", "c1x4")
    assert queue.take(12) == ["a1x4", "b1x4", "c1x4"]
    queue.put("b", "b2x4", 4)
    assert queue.take(12) == ["a2x4", "b2x4", "a3x4"]
    assert queue.take(12) == ["a4x4"]


def test_an_oversized_item_is_taken_alone() -> None:
    queue = queue_of("a1x1", "b1x90", "c1x1")
    assert queue.take(10) == ["a1x1"]
    queue.put("a", "a2x1", 1)
    assert queue.take(10) == ["b1x90"]
    assert queue.take(10) == ["c1x1", "a2x1"]


def test_an_oversized_item_may_be_appended_to_a_batch() -> None:
    queue = queue_of("a1x90", "a2x90", "b1x9", "b2x9", "c1x90")
    assert queue.take(10, may_exceed=True) == ["b1x9", "a1x90"]
    assert queue.take(10, may_exceed=True) == ["b2x9", "c1x90"]
    assert queue.take(10, may_exceed=True) == ["a2x90"]
    assert (queue.size, queue.count) == (0, 0)


def test_the_item_that_has_waited_longest_is_dropped() -> None:
    queue = queue_of("a1x5", "b1x5", "a2x5")
    queue.drop()
    assert queue.take(5) == ["b1x5"]
    queue.put("b", "b2x5", 5)
    queue.drop()
    assert (queue.take(50), queue.size, queue.count) == (["b2x5"], 0, 0)


def test_no_item_is_lost_or_reordered_within_its_group() -> None:
    for seed in range(200):
        draw = random.Random(seed)
        queue, given, taken = FairQueue[int, int](), defaultdict[int, list[int]](list), list[int]()
        for number in range(60):
            group = draw.randrange(4)
            given[group].append(number)
            queue.put(group, number, draw.choice((1, 3, 9, 40)))
            if draw.random() < 0.3:
                taken += queue.take(draw.choice((5, 20)))
        while queue.count:
            batch = queue.take(20)
            assert batch, "there is always progress"
            taken += batch
        assert sorted(taken) == list(range(60))
        for numbers in given.values():
            assert [number for number in taken if number in numbers] == numbers
