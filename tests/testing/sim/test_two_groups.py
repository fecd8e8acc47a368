"""Random schedules in which two groups with the same id receive each other's messages."""

from __future__ import annotations

from itertools import count
from typing import Any, get_args

import attrs
import pytest

from trioraft._types import GroupId, NodeId
from trioraft.core import Configuration, Message
from trioraft.testing import PropertyViolation
from trioraft.testing.sim import _simulator
from trioraft.testing.sim._schedule import Schedule
from trioraft.testing.sim._simulator import Simulator


class OneName(Simulator):
    """Groups 1 and 2 are one to the nodes: what a replica of one is sent, that of the other hears,
    too. For the checkers they are two.
    """

    heard = 0
    is_one = True

    def settle(self, *, left_dead: tuple[NodeId, ...] | None = None) -> None:
        # Each node has a replica of both, and no real node has. They would never be silent.
        self.is_one = False
        super().settle(left_dead=left_dead)

    def _deliver(self, source: NodeId, target: NodeId, packet: Any) -> None:
        if target not in self.nodes:
            return  # it answers a forged message
        super()._deliver(source, target, packet)
        # A node that answers requests for one of the groups has no replica of the other.
        if isinstance(packet, tuple) and self.is_one and isinstance(packet[1], get_args(Message)):
            group, message = packet
            replica = self.nodes[target].replicas.get(3 - group)
            # One that joins belongs to the group that calls it first. For the checkers it belongs
            # to its own.
            if replica is not None and replica.raft.me.genesis:
                self.heard += 1
                super()._deliver(source, target, (3 - group, message))


def begun_by(
    monkeypatch: pytest.MonkeyPatch, schedule: Schedule, *founders: set[NodeId]
) -> OneName:
    """A simulation whose two groups have the same members by now, and were begun by these."""

    def configurations(schedule: Schedule) -> dict[GroupId, Configuration]:
        made = original(schedule)
        return {
            group: attrs.evolve(made[group], founders=nodes)
            for group, nodes in enumerate(founders, 1)
        }

    original = _simulator._configurations
    monkeypatch.setattr(_simulator, "_configurations", configurations)
    return OneName(attrs.evolve(schedule, groups=2))


@pytest.mark.parametrize("number", range(4))
def test_neither_takes_anything_from_the_other(
    number: int, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    heard = 0
    for other in count(100 * number):
        schedule = Schedule.draw(seed + other, operations=60, duration=6000)
        if schedule.voters >= 3:
            with monkeypatch.context() as patch:
                simulator = begun_by(patch, schedule, {1}, {1, 2, 3})
                simulator.run()
            heard += simulator.heard
        if heard:  # seldom, faults cut off all nodes from beginning to end
            break


def test_without_a_genesis_they_would_mix(monkeypatch: pytest.MonkeyPatch) -> None:
    """What the tests above would find."""
    with pytest.raises(PropertyViolation):
        begun_by(monkeypatch, Schedule.draw(1, operations=60, duration=6000), {1}, {1}).run()
