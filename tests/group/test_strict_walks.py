"""A strict command that builds a large value from small arguments leaves the event loop."""

from __future__ import annotations

import dataclasses

import pytest

import trioraft
from tests.support.atomic.kit import two_nodes
from tests.support.group.walks import applier_of, spying
from trioraft.replicated import _journal
from trioraft.replicated.values import _copying


class Builder(trioraft.Replicated, strict=True):
    def __init__(self):
        self.runs, self.rows, self.tables = 0, [], {}

    @trioraft.command
    def build(self, count: int, is_nested: bool):
        self.runs += 1
        rows = self.tables.setdefault("a", []) if is_nested else self.rows
        rows.extend({"id": number} for number in range(count))
        return self.runs, len(rows)


@pytest.mark.parametrize("is_nested", [False, True])
async def test_a_large_new_value_is_settled_off_the_loop_and_counts_once(is_nested, monkeypatch):
    monkeypatch.setattr(_journal, "_WEIGH_SECONDS", -1)
    async with two_nodes(Builder) as world:
        (builder,) = world.objects
        assert await builder.build(1, is_nested) == (1, 1)
        assert applier_of(world).walk is None
        with spying((_copying, "_copy_all")) as seen:
            assert await builder.build(6000, is_nested) == (2, 6001)
        assert seen == {"_copy_all": False}
        assert applier_of(world).walk is not None


async def test_a_slow_command_does_not_touch_the_other_attributes(monkeypatch):
    find, checked = _journal.attribute_copier, set()
    async with two_nodes(Builder) as world:
        (builder,) = world.objects
        await builder.build(1, False)
        monkeypatch.setattr(_journal, "_WEIGH_SECONDS", -1)
        monkeypatch.setattr(
            _journal, "attribute_copier", lambda *args: checked.add(args[1]) or find(*args)
        )
        await builder.build(1, True)
        assert checked == {"runs", "tables"}


@dataclasses.dataclass(unsafe_hash=True)
class Key:
    number: int


class Keyed(trioraft.Replicated, strict=True):
    items: dict[Key, int]

    def __init__(self):
        self.items = {}

    @trioraft.command
    def add(self):
        key = Key(1)
        self.items[key] = 1
        key.number = 2


@pytest.mark.parametrize("seconds", [-1, 1000])
async def test_the_speed_of_a_command_does_not_decide_its_outcome(seconds, monkeypatch):
    monkeypatch.setattr(_journal, "_WEIGH_SECONDS", seconds)
    async with two_nodes(Keyed) as world:
        await world.objects[0].add()
        assert world.replica(1).machine.items == {Key(2): 1}
