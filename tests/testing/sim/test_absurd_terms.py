"""Messages with implausibly high terms, in random schedules."""

from __future__ import annotations

from itertools import count
from typing import Any

import attrs
import pytest

from trioraft._types import NodeId
from trioraft.core import Message, _replica
from trioraft.testing import PropertyViolation
from trioraft.testing.sim._schedule import Schedule
from trioraft.testing.sim._simulator import Simulator

LAST = (1 << 63) - 1


class Absurd(Simulator):
    """Delivers every twentieth message again, with the maximum term."""

    heard = 0
    is_absurd = True

    def settle(self, *, left_dead: tuple[NodeId, ...] | None = None) -> None:
        self.is_absurd = False
        super().settle(left_dead=left_dead)

    def _deliver(self, source: NodeId, target: NodeId, packet: Any) -> None:
        super()._deliver(source, target, packet)
        if isinstance(packet, tuple) and isinstance(packet[1], Message) and self.is_absurd:
            self.heard += 1
            if self.heard % 20 == 0:
                group, message = packet
                super()._deliver(source, target, (group, attrs.evolve(message, term=LAST)))


def drawn(seed: int) -> Absurd:
    schedules = (Schedule.draw(other, operations=60, duration=6000) for other in count(seed))
    return Absurd(next(schedule for schedule in schedules if schedule.voters >= 3))


@pytest.mark.parametrize("number", range(4))
def test_a_group_survives_implausible_terms(number: int) -> None:
    simulator = drawn(100 * number)
    simulator.run()
    assert simulator.heard > 20
    terms = [
        replica.raft.term for node in simulator.all_nodes for replica in node.replicas.values()
    ]
    assert max(terms) < 1000


def test_without_the_term_bound_one_message_breaks_the_group(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Shows that the tests above can fail."""
    monkeypatch.setattr(_replica, "TERM_GAP_MAX", LAST)
    with pytest.raises(PropertyViolation):
        drawn(1).run()
