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
    """Delivers each message for group 1 or 2 to the other group as well, as if they shared an id.

    The checkers still treat them as two groups.
    """

    heard = 0
    is_one = True

    def settle(self, *, left_dead: tuple[NodeId, ...] | None = None) -> None:
        # Unlike real nodes, these host replicas of both groups, which would never go quiet.
        self.is_one = False
        super().settle(left_dead=left_dead)

    def _deliver(self, source: NodeId, target: NodeId, packet: Any) -> None:
        if target not in self.nodes:
            return  # a response to a forged message
        super()._deliver(source, target, packet)
        # Mirror only Raft messages: a node that serves requests for one group would have no replica
        # of the other.
        if isinstance(packet, tuple) and self.is_one and isinstance(packet[1], get_args(Message)):
            group, message = packet
            replica = self.nodes[target].replicas.get(3 - group)
            # A joining replica adopts the first group that contacts it, while the checkers expect
            # it to stay in its own. So skip replicas that have no genesis yet.
            if replica is not None and replica.raft.me.genesis:
                self.heard += 1
                super()._deliver(source, target, (3 - group, message))


def begun_by(
    monkeypatch: pytest.MonkeyPatch, schedule: Schedule, *founders: set[NodeId]
) -> OneName:
    """Simulate two groups that have the same members now, but these initial voters."""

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
def test_groups_ignore_each_others_messages(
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
        if heard:  # rarely, faults partition all nodes for the whole run
            break


def test_groups_with_the_same_genesis_would_mix(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shows that the tests above can fail."""
    with pytest.raises(PropertyViolation):
        begun_by(monkeypatch, Schedule.draw(1, operations=60, duration=6000), {1}, {1}).run()
