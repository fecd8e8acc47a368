"""The groups of a test cluster, and what its replicas have yet to do."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, TypeAlias

from ..._errors import ConfigError, repr_of
from ..._types import PLACED_IDS, GroupId, NodeId
from ...client import PlacedGroup, check_name
from ...group import RaftGroup
from ...replicated import Replicated
from .._pending import pending_work
from ._history import History
from ._host import Host

Program: TypeAlias = Mapping[Any, Callable[[], Replicated]]
"""The class of each group, by name or id."""


def program_of(given: Callable[[], Replicated] | Program, groups: int) -> Program:
    """Return the groups that the arguments of `raft_cluster` describe, or raise `ConfigError`."""
    if not isinstance(given, Mapping):
        return dict.fromkeys(range(1, groups + 1), given)
    program = dict(given)
    if groups != 1:
        raise ConfigError("`groups` is for a single class: add the other groups to the dict")
    if not program:
        raise ConfigError('pass at least one group, as in {"shop": Shop}')
    for address, make in program.items():
        if isinstance(address, str):
            check_name(address)
            if not (isinstance(make, type) and issubclass(make, Replicated)):
                raise ConfigError(
                    f"the named group {address!r} needs a Replicated class, not {repr_of(make)}"
                )
        elif type(address) is not int or not 0 <= address < PLACED_IDS.start:
            raise ConfigError(
                f"a group is given by its name, or by an id below {PLACED_IDS.start}, not"
                f" {repr_of(address)}"
            )
        elif not callable(make):
            raise ConfigError(f"group {address} needs a class or a factory, not {repr_of(make)}")
    return program


class Groups:
    """What is known about the groups. Named ones may come, move and go during a run."""

    def __init__(
        self, program: Program, nodes: Mapping[NodeId, Host], histories: Mapping[GroupId, History]
    ) -> None:
        self._nodes, self._histories = nodes, histories
        self.makers: Final = {id: make for id, make in program.items() if type(id) is int}
        """Creates an object of each group that has existed."""
        self.numbered: Final[tuple[GroupId, ...]] = (*self.makers,)
        self.hosts: dict[GroupId, tuple[NodeId, ...]] = dict.fromkeys(self.numbered, (*nodes,))
        """The nodes of each group that exists."""
        self.names: Final[dict[GroupId, str]] = {}

    def update(self, placed: list[PlacedGroup]) -> None:
        """Take the current list of named groups."""
        self.names.update((group.id, group.name) for group in placed)
        numbered = {group_id: self.hosts[group_id] for group_id in self.numbered}
        self.hosts = numbered | {group.id: group.nodes for group in placed}

    def replicas(self, group_id: GroupId) -> dict[NodeId, RaftGroup]:
        """Return the running replicas of a group.

        Raises:
            PropertyViolation: one of them has failed.
        """
        found = {node: self._nodes[node].replica(group_id) for node in self.hosts[group_id]}
        running = {node_id: group for node_id, group in found.items() if group is not None}
        for group in running.values():
            if group.failure is not None:
                text = f"a replica failed: {group.failure}"
                self._histories[group_id].violate("failure", text, cause=group.failure)
        return running

    def agree(self, group_id: GroupId, goal: int | None = None) -> bool:
        """Whether all replicas run, have one leader, and have applied the same entries.

        Args:
            goal: it is enough that they have applied this index.
        """
        states = [group.status() for group in self.replicas(group_id).values()]
        if len(states) < len(self.hosts[group_id]) or len({state.leader for state in states}) != 1:
            return False
        goal = max(state.last_index for state in states) if goal is None else goal
        return all(state.leader and state.applied_index >= goal for state in states)

    def last_applied(self, group_id: GroupId) -> int:
        """Return the index of the last recorded entry that any replica has applied."""
        history = self._histories.get(group_id)
        return 0 if history is None else history.last_index[-1][1]

    def up_to_date(self, group_id: GroupId) -> list[RaftGroup]:
        """Return the running replicas that have applied every recorded entry."""
        # If all replicas have lost an entry, that is for the verdict to report.
        last = 0 if self.agree(group_id) else self.last_applied(group_id)
        replicas = self.replicas(group_id).values()
        return [group for group in replicas if group.status().applied_index >= last]

    def pending(self) -> set[str]:
        """Describe the oldest item of each backlog of messages, due timers and transactions. A text
        stays the same until its item is finished. Those that only a worker or an operator can
        release are left out.
        """
        return {
            f"group {self.names.get(group_id, group_id)!r}: {text}"
            for group_id in self.hosts
            for text in self._pending_in(group_id)
        }

    def _pending_in(self, group_id: GroupId) -> Iterator[str]:
        group = next((each for each in self.up_to_date(group_id) if each.leader), None)
        if group is None or group.leader is None:
            yield "a leader"
            return
        yield from pending_work(group, self._replica_of)

    def _replica_of(self, target: GroupId | str) -> RaftGroup | None:
        ids = [id for id in self.hosts if target in (id, self.names.get(id))]
        return next(iter(self.up_to_date(ids[0])), None) if ids else None
