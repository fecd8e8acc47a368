"""Asks the other members of a stuck group whether their replicas have stopped, and why.

When one entry stops every replica that applies it, the last replica may never learn that the entry
is committed. On its own it could only guess at the network or the disks of the others.

The question is a forwarded request for a read index, which changes nothing and which every release
understands. A node whose replica has stopped responds with the reason.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import attrs
import trio

from ..._types import GroupId, NodeId
from ...group import Driver, Host, Trouble
from ...wire import RequestKind

_DELAYS: Final = {
    Trouble.NO_LEADER: 3.0,
    Trouble.NOT_COMMITTED: 0.0,
    Trouble.MEMBER_BEHIND: 0.0,
    Trouble.CHANGE_WAITS: 1.0,
}
"""Seconds that each kind of problem must persist before the members are asked."""

_INTERVAL: Final = 2.0
_GROUPS_MAX: Final = 32
"""The maximum number of groups that ask per interval. Each asks once."""


class StoppedMemberProbe:
    """Keeps `Driver.stopped_members` up to date for groups that have a problem."""

    def __init__(self, running: Mapping[GroupId, Driver], host: Host) -> None:
        self._running, self._host = running, host
        self._asked = set[GroupId]()
        self._renew_at = 0.0

    def follow(self, group_id: GroupId, trouble: Trouble | None, seconds: float) -> None:
        """Note that a group has had `trouble` for `seconds`, and ask its members if useful."""
        if (group := self._running.get(group_id)) is None:
            return
        if trouble not in _DELAYS:
            group.stopped_members = ()
            return
        host, now = self._host, trio.current_time()
        if now >= self._renew_at:
            self._asked, self._renew_at = set(), now + _INTERVAL
        if seconds < _DELAYS[trouble] or group_id in self._asked or len(self._asked) >= _GROUPS_MAX:
            return
        self._asked.add(group_id)
        for node_id in sorted({*group.members()} - {host.node_id}):
            question = _Question(group, node_id, now)
            if host.now() < host.liveness.get(node_id, 0) and host.reaches(node_id):
                host.forward(node_id, group.key, RequestKind.READ_INDEX, b"", question)
            else:
                question.succeed(None)


@attrs.define(eq=False)
class _Question:
    """The `Token` of the request to one member."""

    group: Driver
    node_id: NodeId
    begun: float

    def succeed(self, result: Any) -> None:
        driver = self.group
        others = (each for each in driver.stopped_members if each[0] != self.node_id)
        driver.stopped_members = tuple(others)

    def fail(self, error: Exception) -> None:
        self.succeed(None)
        # A `GroupStoppedError` of another node arrives as a `NotLeaderError` with its text.
        prefix, text = f"group {self.group.id} has stopped: ", str(error)
        if text.startswith(prefix):
            self.group.stopped_members += ((self.node_id, text.removeprefix(prefix)),)
