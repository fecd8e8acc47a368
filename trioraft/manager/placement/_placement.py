"""The manager's API for named groups: validates a request, and writes it to the group directory.

The `Reconciler` of each node then acts on the directory.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import trio

from ..._errors import ConfigError, GroupNotFoundError, PlacementError, explain, repr_of
from ..._features import SIZES_LEVEL
from ..._machine import StateMachine
from ..._types import GroupId, NodeId
from ...client import PlacedGroup, PlannedMove, check_name
from ...group import RaftGroup, driver_of
from ...objects import ReplicatedDatabase, place_database, untyped
from ...replicated import calls_of, upgrade_to
from .._config import PlacementConfig
from .._hosting import check_machine
from .._parts import NodeParts
from ._decommission import Decommissioner
from ._directory import DIRECTORY_NAME, Directory
from ._labels import Labels
from ._local import applied_index
from ._progress import MOVES_MAX, remaining_moves
from ._reconciler import Reconciler

_START_SECONDS: Final = 30.0
"""How long a new group may take to start, beyond ten election timeouts. With default timing,
the sum is below a client's `patience`, so that the client learns the cause.
"""
_START_SECONDS_EACH: Final = 0.5
"""The extra time per group that is starting or moving, because a node reports a whole batch of new
replicas at once.
"""


class Placement:
    """One node's placement service."""

    def __init__(self, parts: NodeParts, config: PlacementConfig) -> None:
        self._config, self._local = config, parts.directory
        self._node, self._storage, self._peers = parts.node, parts.storage, parts.peers
        self._me: Final = parts.node_id
        self._election_timeout = parts.node.timing.election_timeout / 1000
        self._labels = Labels(parts, config)
        self._reconciler = Reconciler(parts, config, self._labels)
        self.decommissioner: Final = Decommissioner(parts, config)

    async def start(self, nursery: trio.Nursery) -> None:
        """See `Reconciler.start`."""
        await self._reconciler.start(nursery)

    async def restart(self) -> None:
        """See `Reconciler.restart`."""
        await self._reconciler.restart()

    async def create(self, name: str, kind: type[StateMachine] | str, replicas: int) -> PlacedGroup:
        """See `MultiRaftManager.create_group`."""
        class_name = kind if isinstance(kind, str) else self._class_name(kind)
        _check_request(name, class_name, replicas)
        directory, group = await self._local.wait()
        await self._labels.wait_for_peers(directory)
        deadline = trio.current_time() + self._node.forward_timeout
        group_id = None
        while group_id is None:
            try:
                group_id = await self._propose(directory, name, class_name, replicas)
            except PlacementError:
                # Nodes that start together may not all have registered yet.
                if trio.current_time() >= deadline:
                    raise
                await trio.sleep(self._election_timeout / 2)
        await driver_of(group).retries.catch_up()
        with trio.move_on_after(3 * self._election_timeout) as waiting:
            await _wait_created(directory, group, group_id)
        if waiting.cancelled_caught:
            self._check_class(name, group_id, class_name)
            await self._wait_late(directory, group, group_id)
        if group_id not in directory.groups:
            raise GroupNotFoundError(f"group {name!r} was deleted while it was being created")
        return directory.describe(group_id)

    async def _propose(
        self, directory: Directory, name: str, class_name: str, replicas: int
    ) -> GroupId:
        live, level = self._local.live(), calls_of(directory).state.level
        if level < SIZES_LEVEL:
            return await directory.create(name, class_name, replicas, sorted(live))
        # A node that has returned with an older release cannot read the directory, so it is absent.
        live -= {each for each, own in self._peers.older.items() if own < level}
        absent = {each for each in directory.nodes if each in self._peers} - live
        return await directory.place(name, class_name, replicas, sorted(live), sorted(absent))

    def _check_class(self, name: str, group_id: GroupId, class_name: str) -> None:
        """Raise a `ConfigError` if a new group cannot start because of its class.

        Its members only log that, and this node may not be one, so it makes an object of its own.
        That runs the user's code once more, so do it only for a group that is late.
        """
        kind = next((each for each in self._config.objects if each.__name__ == class_name), None)
        if kind is None:
            return
        try:
            check_machine(group_id, machine := kind())
            if isinstance(machine, ReplicatedDatabase):  # this touches no file
                path = self._storage.machine_directory(group_id)
                place_database(group_id, machine, path, is_new=False)
        except Exception as error:  # user code
            raise ConfigError(
                f"group {name!r} cannot start, because {class_name}() is unusable on node"
                f" {self._me}: {explain(error)}. Correct the class and restart the nodes"
            ) from error

    async def _wait_late(self, directory: Directory, group: RaftGroup, group_id: GroupId) -> None:
        """Like `_wait_created`, but raise a `PlacementError` at a time limit."""
        began, seconds = trio.current_time(), 0.0
        usual = _START_SECONDS + 10 * self._election_timeout
        while seconds < (limit := usual + _START_SECONDS_EACH * len(directory.changing)):
            seconds = limit
            with trio.move_on_at(began + seconds):
                await _wait_created(directory, group, group_id)
                return
        await driver_of(group).retries.catch_up()  # this node may be cut off
        if _is_pending(directory, group_id):
            row = directory.groups[group_id]
            raise PlacementError(
                f"group {row['name']!r} has not started on nodes {row['nodes']} within"
                f" {seconds:.0f} s: check that they are up, and see their logs. The group stays"
                " listed, and starts when they can run it"
            )

    async def resize(self, name: str, replicas: int) -> bool:
        """See `MultiRaftManager.resize_group`. Return whether `name` meant the directory."""
        _check_request(name, "", replicas)
        directory, group = await self._local.wait()
        await driver_of(group).retries.catch_up()
        if (level := calls_of(directory).state.level) >= SIZES_LEVEL:
            return await directory.set_replicas(name, replicas)
        is_directory = name == DIRECTORY_NAME and name not in directory.names
        if is_directory or replicas < directory.find(name).replicas:
            change = "be resized" if is_directory else "get fewer replicas"
            raise PlacementError(
                f"group {name!r} cannot {change} yet: the group directory is at feature level"
                f" {level}, not {SIZES_LEVEL}. Upgrade and start all nodes (see `trioraft status`)"
            )
        await upgrade_to(directory, 2, force=False)  # a later one would fail among older nodes
        await directory.resize(name, replicas)
        return False

    async def delete(self, name: str) -> None:
        """See `MultiRaftManager.delete_group`."""
        directory, _ = await self._local.wait()
        await directory.delete(name)

    async def find(self, name: str) -> PlacedGroup:
        """See `MultiRaftManager.find_group`."""
        return (await self._local.caught_up()).find(name)

    async def list_groups(self) -> list[PlacedGroup]:
        """See `MultiRaftManager.list_groups`."""
        directory = await self._local.caught_up()
        return [directory.describe(group_id) for _, group_id in sorted(directory.names.items())]

    async def plan(self, without: Iterable[NodeId]) -> list[PlannedMove]:
        """See `MultiRaftManager.plan`."""
        directory, leaving = await self._local.caught_up(), {*without}
        drained = {*directory.leaving, *directory.decommissioned}  # they may have been dropped
        if unknown := sorted(leaving - directory.nodes.keys() - drained, key=repr_of):
            known = ", ".join(map(str, sorted(directory.nodes)))
            raise ConfigError(f"placement is not enabled on nodes {unknown}, only on: {known}")
        return remaining_moves(directory, self._local.live(), leaving, is_balancing=True)[
            :MOVES_MAX
        ]

    async def rebalance(self, without: Iterable[NodeId]) -> list[PlannedMove]:
        """See `MultiRaftManager.rebalance`."""
        leaving = {*without}
        plan = await self.plan(leaving)
        directory, _ = await self._local.wait()
        await directory.balance(sorted(leaving))
        return plan

    def name_of(self, group_id: GroupId) -> str | None:
        """See `LocalDirectory.name_of`."""
        return self._local.name_of(group_id)

    def _class_name(self, kind: type[StateMachine]) -> str:
        if untyped(kind) not in map(untyped, self._config.objects):
            raise ConfigError(
                f"{repr_of(kind)} is not in `objects` on node {self._me}: add it on every node"
                " that should host such groups (in the configuration file, --objects or"
                " PlacementConfig)"
            )
        return kind.__name__


async def _wait_created(directory: Directory, group: RaftGroup, group_id: GroupId) -> None:
    """Wait until a new group is available or deleted. `group` is the directory's."""
    while _is_pending(directory, group_id):
        await group.wait_applied(applied_index(group) + 1)


def _is_pending(directory: Directory, group_id: GroupId) -> bool:
    return group_id in directory.groups and not directory.groups[group_id]["has_begun"]


def _check_request(name: object, class_name: object, replicas: object) -> None:
    check_name(name)
    if type(class_name) is not str:
        raise ConfigError(f"`kind` must be a class or a class name, not {repr_of(class_name)}")
    if type(replicas) is not int or not 1 <= replicas <= 99:
        raise ConfigError(f"replicas must be an integer from 1 to 99, not {repr_of(replicas)}")
