"""Keeps a restarted node unready until its groups have replayed their committed logs.

This halts a rolling upgrade to a bad release at the first node.

A restarted replica does not know its commit index, so it gets a *replay target* once it has a
leader: a follower asks the leader for a read index, and a leader uses its own last index. The
replay is complete when that index is applied. A follower that takes longer than an election timeout
gets a new target, because the group has moved on meanwhile.

- Startup ends with the first passing health check. Groups that open later are ignored, or one bad
  group could take all nodes out of service.
- A group that cannot be opened, or stops before its target, keeps the node unready until an
  operator overrides it.
- A replica that is *unreadable*, because of a disk fault, does not indicate bad code. It keeps the
  node unready only while the group has a majority, which the next restart could take away.
- A replica that is being rebuilt counts as unreadable until it has caught up.
- A group that gets no target, because it has no quorum or is never opened, is awaited only for a
  limited time. Otherwise it could block the release that repairs it.
- A new replica has no log and sends no request. Its target is the first commit index that it
  learns, unless a health check finds it still waiting for that.
"""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

import attrs
import trio

from ..._errors import StorageError
from ..._types import NEVER, GroupId, Index
from ...core import Role, age_of
from ...group import Driver, Host
from ...observe import Event, GroupFailed, Instrument, PeerLiveness, RoleChanged
from ...wire import RequestKind

if TYPE_CHECKING:
    from .._hosting import Hosting

# Both limits are in election timeouts.
STALL_TIMEOUTS: Final = 10
"""How long to wait without progress for groups that lack a leader or an `add_group` call."""
_WAKING_MAX: Final = 60
"""How long after first contact with a peer to wait for peers to open groups. The limit is needed
because ordinary requests also keep opening groups.
"""

_WAKING_HEARTBEATS: Final = 5
"""A live peer lists the groups that it leads in its next node heartbeats, which opens them here.
After this many intervals without a new peer or a newly opened group, no more are expected.
"""

_REQUESTS_AT_ONCE: Final = 1024

_DISK_FAULTS: Final = frozenset({"corrupt", "full", "hung", "io", "missing"})
"""Kinds of `StorageError`."""

_UNKNOWN: Final = NEVER
_NEW: Final = NEVER + 1
"""Placeholders for an unknown target: `_UNKNOWN` if the replica has a log, `_NEW` if not."""


class Startup(Instrument):
    """Tracks which groups have replayed their logs since the node started."""

    def __init__(self, hosting: Hosting, host: Host, *, is_awaited: bool) -> None:
        """If `is_awaited` is false, readiness does not depend on the replay."""
        self._hosting, self._host = hosting, host
        self._is_over = not is_awaited
        self._targets: dict[GroupId, Index] = {}
        self.stopped: Final[set[GroupId]] = set()
        """The groups that keep the node unready, because they failed to open or to replay."""
        self._unreadable: dict[GroupId, bool] = {}
        """Whether each unreadable replica keeps the node unready."""
        self._rebuilding = set[GroupId]()
        self._majority_at: dict[GroupId, int] = {}
        self._has_unreadable = trio.Event()
        self._deadlines = deque[tuple[int, GroupId, Index]]()
        """When each target of a follower expires, in that order."""
        self._to_ask: dict[GroupId, None] = {}
        self._has_requests = trio.Event()
        self._moved_at = host.now()
        self._met_at = self._woken_at = NEVER
        for group_id in hosting.corrupt():
            self._add_unreadable(group_id)
        host.announcer.add(self)

    def override(self) -> None:
        """End startup regardless of the groups' progress."""
        self._is_over = True
        self._targets, self._to_ask = {}, {}
        self.stopped.clear()
        self._unreadable.clear()

    # --- events -----------------------------------------------------------------------------------

    def opened(self, group: Driver) -> None:
        self._forget_failure(group.id)
        if not self._is_over:
            self._targets[group.id] = _UNKNOWN if group.core.log.last_index else _NEW
            self._moved_at = self._woken_at = self._host.now()

    def not_opened(self, group_id: GroupId, error: BaseException) -> None:
        """Record that a group on disk could not be opened."""
        if not self._is_over:
            self._failed(group_id, error)

    def _failed(self, group_id: GroupId, error: BaseException) -> None:
        if _is_disk_fault(error):
            self._add_unreadable(group_id)
        else:
            self.stopped.add(group_id)

    def removed(self, group_id: GroupId) -> None:
        self._targets.pop(group_id, None)
        self._forget_failure(group_id)
        self._host.doubt(group_id)  # the directory may still count on this replica

    def _forget_failure(self, group_id: GroupId) -> None:
        self.stopped.discard(group_id)
        if group_id not in self._rebuilding:
            self._unreadable.pop(group_id, None)

    def rebuilding(self, group_id: GroupId) -> None:
        """Count a replica as unreadable until `rebuilt`, although it is removed and reopened."""
        self._rebuilding.add(group_id)
        if group_id not in self._unreadable:
            self._add_unreadable(group_id)

    def rebuilt(self, group_id: GroupId) -> None:
        self._rebuilding.discard(group_id)
        self._unreadable.pop(group_id, None)

    def on_event(self, event: Event) -> None:
        if isinstance(event, PeerLiveness) and event.live:
            self._moved_at = self._woken_at = self._host.now()
            self._met_at = min(self._met_at, self._moved_at)
        elif isinstance(event, GroupFailed):
            self._hosting.on_failure(event.group_id)
        if not isinstance(event, RoleChanged | GroupFailed) or event.group_id not in self._targets:
            return
        group = self._hosting.opened[event.group_id]
        if isinstance(event, GroupFailed):
            if self._was_replaying(group):
                self._failed(group.id, event.error)
            del self._targets[group.id]
        elif group.applier.applied_index >= self._targets[group.id]:
            del self._targets[group.id]
        elif event.leader is not None:
            self._moved_at = self._host.now()
            last_index = group.core.log.last_index
            if self._targets[group.id] == _NEW:
                if event.role is Role.LEADER and last_index <= 1:  # just bootstrapped
                    del self._targets[group.id]
            elif event.role is Role.LEADER:
                self._targets[group.id] = last_index
            else:
                self._targets[group.id] = _UNKNOWN  # a former target may have been truncated
                self._ask_soon(group.id)

    def _was_replaying(self, group: Driver) -> bool:
        """Whether a replica that has just failed had not reached its target."""
        core, applied = group.core, group.applier.applied_index
        if self._targets[group.id] != _NEW:
            return applied < self._targets[group.id]
        if applied == core.log.last_index:
            return False
        now = self._host.now()  # counts from the start of the node
        return age_of(core, applied + 1, now) > now

    # --- unreadable replicas ----------------------------------------------------------------------

    def _add_unreadable(self, group_id: GroupId) -> None:
        if not self._is_over:
            self._unreadable[group_id], self._majority_at[group_id] = True, self._host.now()
            self._has_unreadable.set()

    def is_rebuilding(self, group_id: GroupId) -> bool:
        return group_id in self._rebuilding

    async def wait_for_unreadable(self) -> list[GroupId]:
        """Return the groups of the unreadable replicas, once there are any during startup."""
        await trio.lowlevel.checkpoint()
        while self._is_over or not self._unreadable:
            self._has_unreadable = trio.Event()
            await self._has_unreadable.wait()
        return [*self._unreadable]

    def surveyed(self, group_id: GroupId, *, may_have_majority: bool) -> None:
        """Record what the other nodes report about the group of an unreadable replica."""
        if group_id in self._unreadable and not self._is_over:
            if may_have_majority:
                self._majority_at[group_id] = self._host.now()
            since = self._majority_at[group_id]
            self._unreadable[group_id] = self._is_within(STALL_TIMEOUTS, since)

    @property
    def unreadable(self) -> GroupId | None:
        """The first group that keeps the node unready because its replica is unreadable."""
        return min((each for each, blocks in self._unreadable.items() if blocks), default=None)

    # --- followers' targets -----------------------------------------------------------------------

    def _ask_soon(self, group_id: GroupId) -> None:
        self._to_ask[group_id] = None
        self._has_requests.set()

    async def run(self) -> None:
        """Ask the leaders for the targets, until cancelled."""
        while True:
            await self._has_requests.wait()
            self._has_requests = trio.Event()
            while self._to_ask or self._deadlines:
                self._expire_targets()
                for group_id in list(islice(self._to_ask, _REQUESTS_AT_ONCE)):
                    del self._to_ask[group_id]
                    group = self._hosting.running.get(group_id)
                    if group is not None and self._lacks_target(group):
                        token = _Request(self, group, trio.current_time())
                        group.submit(RequestKind.READ_INDEX, b"", token)
                await trio.sleep(self._host.timing.heartbeat_interval / 1000)

    def _expire_targets(self) -> None:
        while self._deadlines and self._deadlines[0][0] <= self._host.now():
            _, group_id, target = self._deadlines.popleft()
            group = self._hosting.running.get(group_id)
            if (
                group is not None
                and self._targets.get(group_id) == target > group.applier.applied_index
                and group.leader not in (None, self._host.node_id)
            ):
                self._renew_target(group_id)

    def _renew_target(self, group_id: GroupId) -> None:
        self._targets[group_id], self._moved_at = _UNKNOWN, self._host.now()
        self._ask_soon(group_id)

    def _set_target(self, group: Driver, index: Index) -> None:
        self._targets[group.id] = index
        if group.applier.applied_index < index:
            deadline = self._host.now() + self._host.timing.election_timeout
            self._deadlines.append((deadline, group.id, index))
            self._has_requests.set()

    def _lacks_target(self, group: Driver) -> bool:
        return self._targets.get(group.id) == _UNKNOWN and group.core.leader is not None

    def answered(self, group: Driver, index: Any) -> None:
        """Handle the leader's response. Anything but an index means that the request failed."""
        if self._hosting.running.get(group.id) is not group or not self._lacks_target(group):
            return
        if type(index) is int:
            self._moved_at = self._host.now()
            self._set_target(group, index)
        else:
            self._ask_soon(group.id)

    # --- the health check -------------------------------------------------------------------------

    def why_not_ready(self) -> str | None:
        """Return what the node is still waiting for. If there is nothing, end startup.

        The text is served without authentication, so it must not quote errors.
        """
        if self.stopped:
            return f"group {min(self.stopped)} failed to open or to replay its log: see the status"
        if self._is_over:
            return None
        if (group_id := self.unreadable) is not None:
            state = (
                "is being rebuilt" if self.is_rebuilding(group_id) else "cannot be read from disk"
            )
            return f"the replica of group {group_id} {state}: see the status"
        reason = self._why_not_replayed() or self._why_not_opened()
        self._is_over = reason is None
        return reason

    def _why_not_replayed(self) -> str | None:
        replayed = list[GroupId]()
        try:
            for group_id, target in self._targets.items():
                group = self._hosting.running.get(group_id)
                if group is None or group.core.is_out:
                    continue
                core, applier = group.core, group.applier
                if target == _NEW and core.commit_index:
                    self._set_target(group, core.commit_index)
                elif target == _NEW and group.leader not in (None, self._host.node_id):
                    self._renew_target(group_id)  # it may be receiving a large snapshot
                if applier.applied_index >= self._targets[group_id]:
                    replayed.append(group_id)
                elif applier.applied_index < core.commit_index or (
                    target < _UNKNOWN and group.leader is not None
                ):
                    return f"group {group_id} is replaying its log"
                elif self._is_within(STALL_TIMEOUTS, self._moved_at):
                    return f"group {group_id} is waiting for a leader to confirm its log"
        finally:
            for group_id in replayed:
                del self._targets[group_id]
        return None

    def _why_not_opened(self) -> str | None:
        if self._hosting.resumption.is_sampling:
            return "a stored group of each class is not open yet"
        if not self._is_within(STALL_TIMEOUTS, self._moved_at):
            return None
        interval = self._host.timing.heartbeat_interval
        may_wake = (
            self._met_at != NEVER
            and self._host.now() < self._woken_at + _WAKING_HEARTBEATS * interval
            and self._is_within(_WAKING_MAX, self._met_at)
        )
        hosting = self._hosting
        for group_id in hosting.on_disk():
            if (
                group_id not in hosting.opened
                and (may_wake or not hosting.can_open(group_id))
                and hosting.failure_of(group_id) is None
            ):
                return f"group {group_id} is not open yet"
        return None

    def _is_within(self, timeouts: int, since: int) -> bool:
        return self._host.now() < since + timeouts * self._host.election_timeout_max


@attrs.define(eq=False)
class _Request:
    """The `Token` of a request for a read index."""

    startup: Startup
    group: Driver
    begun: float

    def succeed(self, result: Any) -> None:
        self.startup.answered(self.group, result)

    def fail(self, error: Exception) -> None:
        self.startup.answered(self.group, error)


def _is_disk_fault(error: BaseException) -> bool:
    return isinstance(error, StorageError) and error.kind in _DISK_FAULTS
