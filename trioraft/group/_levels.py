"""How a group reaches a feature level (`trioraft._features`), and keeps older nodes out afterwards.

Each node announces its level in the handshake. The level of a group is replicated state, which the
session table holds, so snapshots and databases store it.

Rules:

- The leader proposes the lowest level of all members, learners and nodes that are being added. A
  node that it has not met counts as level 0.
- It does so before any other proposal, so a new group whose nodes are up never applies a command at
  level 0. It also does so while idle, when the last member has connected.
- A node that is known to be below the group's level is rejected as a new member. A node that the
  leader meets only later gets no messages of the group, so it never catches up and never votes.
- A new leader does not know the level until it has applied an entry of its own term.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain
from typing import Any

from .._errors import BusyError, ChangeRefusedError, name_nodes
from .._types import NodeId, Term
from ..core import EntryKind, Propose, Role
from ..sessions import OWNERS_LEVEL, encode_level, without_owner
from ._context import Shared


class Levels:
    """The leader's side of one group's feature level. It is also the token of its own proposal."""

    __slots__ = (
        "_applier",
        "_core",
        "_group_id",
        "_host",
        "_inbox",
        "_joining",
        "_proposed",
        "begun",
    )

    def __init__(self, shared: Shared) -> None:
        self._core, self._applier = shared.core, shared.applier
        self._host, self._inbox = shared.host, shared.inbox
        self._group_id = shared.key.group_id
        self._proposed: tuple[Term, int] = (0, 0)
        self.begun = 0.0
        self._joining: tuple[frozenset[NodeId], ...] = ()
        """The targets of membership changes that have no result yet."""

    @property
    def may_rise(self) -> bool:
        """Whether this replica leads, and its node supports more than the group uses."""
        return self._core.role is Role.LEADER and self._level < self._supported([])

    @property
    def is_known(self) -> bool:
        """Whether this leader has applied every entry of earlier leaders."""
        return self._core.term_at(self._applier.applied_index) == self._core.term

    @property
    def _level(self) -> int:
        """The level that an entry which is proposed now will be applied at, or a lower one."""
        term, level = self._proposed
        return max(self._applier.level, level if term == self._core.term else 0)

    def _supported(self, nodes: Iterable[NodeId]) -> int:
        host = self._host
        return min(host.level_of(node_id) or 0 for node_id in (host.node_id, *nodes))

    def propose(self) -> None:
        """Propose the level that all members support, if the group is below it."""
        if not self.may_rise:
            return
        level = self._supported(chain(self._core.configuration.members(), *self._joining))
        if level > self._level and self._host.has_room():
            self.begun = self._host.current_time()
            if self._inbox.put_request(Propose(self, encode_level(level), EntryKind.SESSION)):
                self._proposed = self._core.term, level

    def succeed(self, result: Any) -> None:
        """Do nothing: the applier has the level now."""

    def fail(self, error: Exception) -> None:
        self._proposed = (0, 0)  # the next proposal or event tries again

    def fit(self, owned: bytes) -> bytes:
        """Return a session entry that names its client in a form that all members can apply.

        Raises:
            BusyError: the level is not known yet.
        """
        if self._level >= OWNERS_LEVEL:
            return owned
        if not self.is_known:
            raise BusyError(f"node {self._host.node_id} has just been elected: retry")
        return without_owner(owned)

    def is_barred(self, node_id: NodeId) -> bool:
        """Whether a node has announced a level below the group's."""
        return self._host.older_nodes.get(node_id, self._level) < self._level

    def rejection(self, nodes: Iterable[NodeId]) -> ChangeRefusedError | None:
        """Return why some of `nodes` cannot take part; None if none is barred."""
        barred = sorted(filter(self.is_barred, nodes))
        if not barred:
            return None
        return ChangeRefusedError(
            "node_too_old",
            f"the group is at feature level {self._level}, which the trioraft on"
            f" {name_nodes(barred)} does not support: upgrade trioraft there",
        )

    def begin_change(self, target: frozenset[NodeId]) -> None:
        """Count the nodes of a membership change as members until `end_change`.

        Raises:
            ChangeRefusedError: a node that would be added or promoted has too old a trioraft or
                application code, or may have.
        """
        added = target - self._core.configuration.voters
        if (rejection := self.rejection(added)) is not None:
            raise rejection
        if older := self._host.with_older_code(self._group_id, added):
            raise ChangeRefusedError(
                "node_too_old",
                f"the code on {name_nodes(older)} lacks the version that the group uses, so the"
                " replica would stop: deploy the new code there first",
            )
        if not self.is_known and not added.isdisjoint(self._host.older_nodes):
            text = f"node {self._host.node_id} has just been elected: retry"
            raise ChangeRefusedError("term_not_begun", text)
        self._joining += (target,)

    def end_change(self, target: frozenset[NodeId]) -> None:
        self._joining = tuple(each for each in self._joining if each is not target)
        if self.may_rise:
            self._inbox.wake()
