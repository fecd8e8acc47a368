"""Raises a group's feature level (`trioraft._features`), and keeps older nodes out afterwards.

Each node announces its level in the handshake. The group's level is replicated state in the session
table, so snapshots and databases store it.

- The leader proposes the lowest level among the members, including learners and nodes being added.
  A node that it has never connected to counts as level 0, or, until it has bootstrapped a named
  group, as the level of the group directory.
- It does so ahead of any other proposal, so a new group with all nodes up never applies a command
  at level 0. An idle leader does so when the last member connects.
- A node known to be below the group's level is rejected as a new member. If the leader learns this
  only later, it sends the node no messages, so the node never catches up or votes.
- A new leader does not know the level until it has applied an entry of its own term.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain
from typing import Any

from .._errors import BusyError, ChangeRefusedError, name_nodes
from .._features import OWNERS_LEVEL
from .._types import NodeId, Term
from ..core import EntryKind, Propose, Role
from ..sessions import encode_level, without_owner
from ._context import Shared


class Levels:
    """The leader's handling of a group's feature level. Also the `Token` of its own proposals."""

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
        """The target members of each membership change in flight."""

    @property
    def may_rise(self) -> bool:
        """Whether this replica is the leader and its node supports a higher level."""
        return self._core.role is Role.LEADER and self._level < self._supported([])

    @property
    def is_known(self) -> bool:
        """Whether this leader has applied all entries of earlier terms."""
        return self._core.term_at(self._applier.applied_index) == self._core.term

    @property
    def _level(self) -> int:
        """A lower bound on the level at which an entry proposed now will be applied."""
        term, level = self._proposed
        return max(self._applier.level, level if term == self._core.term else 0)

    def _supported(self, nodes: Iterable[NodeId]) -> int:
        host = self._host
        return min(host.level_in(self._group_id, each) for each in (host.node_id, *nodes))

    def propose(self) -> None:
        """Propose the highest level that all members support, if the group is below it."""
        if not self.may_rise:
            return
        level = self._supported(chain(self._core.configuration.members(), *self._joining))
        if level > self._level and self._host.has_room():
            self.begun = self._host.current_time()
            if self._inbox.put_request(Propose(self, encode_level(level), EntryKind.SESSION)):
                self._proposed = self._core.term, level

    def succeed(self, result: Any) -> None:
        """Do nothing: the applier has already recorded the level."""

    def fail(self, error: Exception) -> None:
        self._proposed = (0, 0)  # retried with the next proposal or event

    def fit(self, owned: bytes) -> bytes:
        """Return a session entry with an owner unchanged, or without the owner if the group's level
        is too low for that.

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
        """Return the error for those `nodes` that are below the group's level, if there are any."""
        barred = sorted(filter(self.is_barred, nodes))
        if not barred:
            return None
        return ChangeRefusedError(
            "node_too_old",
            f"the group is at feature level {self._level}, which the trioraft on"
            f" {name_nodes(barred)} does not support: upgrade trioraft there",
        )

    def begin_change(self, target: frozenset[NodeId]) -> None:
        """Count the target nodes of a membership change as members until `end_change`.

        Raises:
            ChangeRefusedError: a node to be added or promoted runs, or may run, too old a version
                of trioraft or of the application.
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
