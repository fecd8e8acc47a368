"""This node's replica of the group directory."""

from __future__ import annotations

from typing import cast

import trio

from ..._errors import GroupStoppedError, NotLeaderError, OutcomeUnknownError
from ..._types import DIRECTORY, GroupId, NodeId
from ...client import PLACED_IDS
from ...group import RaftGroup, driver_of
from .._config import NodeContext
from .._hosting import Hosting
from .._peers import Peers
from ._directory import DIRECTORY_NAME, Directory


class LocalDirectory:
    """Reads the local directory replica, which the `Reconciler` opens and may replace."""

    def __init__(self, given: NodeContext, hosting: Hosting, peers: Peers) -> None:
        self._hosting, self._peers = hosting, peers
        self._election_timeout = given.config.timing().election_timeout / 1000
        self._forward_timeout = given.config.forward_timeout
        self.group: RaftGroup | None = None
        """None if placement is not enabled on this node, or could not open the replica."""
        self.is_named_only = False
        """Whether no application can call `add_group` in this process."""
        self._rejections = dict[GroupId, tuple[str, float]]()

    def note_rejection(self, group_id: GroupId, reason: str, *, until: float) -> None:
        """Remember why a group led here has rejected a new member outright.

        The directory cannot store that while one of its own members runs an older release.
        """
        self._rejections[group_id] = reason, until

    def rejections(self) -> dict[GroupId, str]:
        """Return the reasons given to `note_rejection` that still apply, and forget the others."""
        now, changing = trio.current_time(), () if self.group is None else self.directory.changing
        self._rejections = {
            g: each for g, each in self._rejections.items() if now < each[1] and g in changing
        }
        return {group_id: reason for group_id, (reason, _) in self._rejections.items()}

    def name_of(self, group_id: GroupId) -> str | None:
        """Return a named group's name from the local directory replica."""
        if self.group is None or group_id not in PLACED_IDS:
            return None
        row = self.directory.groups.get(group_id)
        return DIRECTORY_NAME if group_id == DIRECTORY else None if row is None else row["name"]

    async def wait(self) -> tuple[Directory, RaftGroup]:
        """Return the replica and its group, once the `Reconciler` can no longer replace it.

        Raises:
            GroupStoppedError: the replica is not running.
        """
        await trio.lowlevel.checkpoint()
        while not self._replica()[1].status().voters and not self._hosting.is_stopping:  # noqa: ASYNC110  # has no event
            await trio.sleep(self._election_timeout / 10)
        return self._replica()

    def _replica(self) -> tuple[Directory, RaftGroup]:
        """Like `wait`, but also return an empty replica."""
        if self.group is None or self.group.failure is not None:
            reason = None if self.group is None else self.group.failure
            raise GroupStoppedError(DIRECTORY, reason)
        return self.directory, self.group

    async def caught_up(self) -> Directory:
        """Return the local directory replica after a linearizable read barrier."""
        deadline = trio.current_time() + self._forward_timeout + 4 * self._election_timeout
        with trio.move_on_at(deadline):
            await self.wait()
        directory, group = self._replica()
        while True:
            try:
                await driver_of(group).retries.catch_up()
            except (NotLeaderError, OutcomeUnknownError):
                # This node was dropped from the directory, and the task is registering it again.
                if trio.current_time() >= deadline:
                    raise
                await trio.sleep(self._election_timeout / 2)
            else:
                return directory

    @property
    def directory(self) -> Directory:
        """The state of the replica, which must be open."""
        return cast(Directory, cast(RaftGroup, self.group).machine)

    def live(self) -> frozenset[NodeId]:
        """Return the registered nodes that this node considers live."""
        return frozenset(filter(self._peers.is_live, self.directory.nodes))


def applied_index(group: RaftGroup) -> int:
    return driver_of(group).applier.applied_index
