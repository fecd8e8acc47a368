"""The operator's actions on one group, and their preconditions.

- A group keeps at least `VOTERS_MIN` voters, so that one node can be down at any time.
- Each membership change names the configuration that it is based on (`expect`), so a delayed
  earlier request cannot undo it.
- A replica is deleted only right after its removal from the group was reported as committed.
"""

from __future__ import annotations

import functools
import random
from collections.abc import Awaitable, Callable, Collection, Iterable

import trio

from launcher.operator_client import GroupView, OperatorClient, RejectedError

VOTERS_MIN = 3
REMOVAL_SECONDS = 5.0
"""How long to wait for a replica to learn of its removal, before deleting it by force."""
_POLL_SECONDS = 0.2
_NAMED_SHARE = 0.7
"""The share of transfers that name the new leader."""

Action = Callable[[int, GroupView], Awaitable[str]]
"""Performs an action on a group, and returns a description of it."""
Candidates = Callable[[int, GroupView], frozenset[int]]
"""Returns the nodes that an action can apply to."""


class ChurnActions:
    """The actions on groups under load."""

    def __init__(self, client: OperatorClient, rng: random.Random) -> None:
        self._client, self._rng = client, rng
        self._deleted: set[tuple[int, int]] = set()
        """The (group, node) pairs whose replica was, or may have been, deleted."""
        self.all: dict[str, Action] = {
            "add": functools.partial(self._add, self._fresh),
            "add_again_over_leftovers": functools.partial(self._add, self._leftover),
            "add_again_after_removal": functools.partial(self._add, self._gone),
            "promote": self._promote,
            "demote": self._demote,
            "replace": self._replace,
            "remove_and_leave": self._remove,
            "remove_for_good": self._remove_and_delete,
            "transfer": self._transfer,
            "snapshot": self._snapshot,
        }

    def possible(self, group_id: int, view: GroupView) -> list[str]:
        """Return the actions that the group's current state allows."""
        wanted = {
            "add": self._fresh(group_id, view),
            "add_again_over_leftovers": self._leftover(group_id, view),
            "add_again_after_removal": self._gone(group_id, view),
            "promote": view.learners & view.up,
            "demote": view.voters if len(view.voters) > VOTERS_MIN else (),
            "replace": view.outside,
            "remove_and_leave": _removable(view),
            "remove_for_good": _removable(view) & view.up,
            "transfer": view.voters,
            "snapshot": view.with_entries,
        }
        return [kind for kind, nodes in wanted.items() if nodes]

    # --- adding members ---------------------------------------------------------------------------

    def _fresh(self, group_id: int, view: GroupView) -> frozenset[int]:
        """Return the nodes that never had a replica."""
        return frozenset(
            node_id
            for node_id in view.outside - view.with_replica
            if (group_id, node_id) not in self._deleted
        )

    def _leftover(self, _group_id: int, view: GroupView) -> frozenset[int]:
        """Return former members that still have their replica."""
        return view.outside & view.with_replica

    def _gone(self, group_id: int, view: GroupView) -> frozenset[int]:
        """Return former members whose replica was deleted."""
        return frozenset(
            node_id
            for node_id in view.outside - view.with_replica
            if (group_id, node_id) in self._deleted
        )

    async def _add(self, candidates: Candidates, group_id: int, view: GroupView) -> str:
        """Add a node as a learner, so that it does not affect the quorum while it catches up."""
        node_id = self._one_of(candidates(group_id, view))
        await self._join(group_id, view, node_id)
        await self._change(group_id, view, view.voters, view.learners | {node_id})
        return f"node {node_id} added as a learner"

    async def _join(self, group_id: int, view: GroupView, node_id: int) -> None:
        """Create a replica on a node before adding it to the group. A leftover replica rejoins
        automatically.
        """
        if node_id not in view.with_replica:
            await self._client.request(
                node_id,
                "PUT",
                f"/groups/{group_id}",
                {"join": True, "incarnation": view.incarnation},
            )

    async def _promote(self, group_id: int, view: GroupView) -> str:
        node_id = self._one_of(view.learners & view.up)
        await self._change(group_id, view, view.voters | {node_id}, view.learners - {node_id})
        return f"node {node_id} promoted to voter"

    async def _replace(self, group_id: int, view: GroupView) -> str:
        """Replace a voter by a non-member in one call; the library does the intermediate steps."""
        old, new = self._one_of(view.voters), self._one_of(view.outside)
        await self._join(group_id, view, new)
        await self._change(group_id, view, view.voters - {old} | {new}, view.learners)
        return f"node {new} replaced node {old} as a voter"

    # --- removing members -------------------------------------------------------------------------

    async def _demote(self, group_id: int, view: GroupView) -> str:
        node_id = self._one_of(view.voters)
        await self._change(group_id, view, view.voters - {node_id}, view.learners | {node_id})
        return f"node {node_id} demoted to learner"

    async def _remove(self, group_id: int, view: GroupView) -> str:
        node_id = self._one_of(_removable(view))
        await self._remove_member(group_id, view, node_id)
        return f"node {node_id} removed, replica kept"

    async def _remove_and_delete(self, group_id: int, view: GroupView) -> str:
        node_id = self._one_of(_removable(view) & view.up)
        await self._remove_member(group_id, view, node_id)
        self._deleted.add((group_id, node_id))
        path = f"/groups/{group_id}"
        deadline = trio.current_time() + REMOVAL_SECONDS
        # NB: never cancel these requests. One that ran late could delete a later replica.
        while not await self._try_delete(node_id, path):
            if trio.current_time() > deadline:
                await self._client.request(node_id, "DELETE", f"{path}?force=1")
                return f"node {node_id} removed, replica deleted by force"
            await trio.sleep(_POLL_SECONDS)
        return f"node {node_id} removed, replica deleted"

    async def _try_delete(self, node_id: int, path: str) -> bool:
        """Try to delete a replica. This fails while it still believes that it is a voter; it finds
        out when it next requests votes.
        """
        try:
            await self._client.request(node_id, "DELETE", path)
        except RejectedError as error:
            if error.kind != "group-exists":
                raise
            return False
        return True

    async def _remove_member(self, group_id: int, view: GroupView, node_id: int) -> None:
        await self._change(group_id, view, view.voters - {node_id}, view.learners - {node_id})

    # --- leaders and snapshots --------------------------------------------------------------------

    async def _transfer(self, group_id: int, view: GroupView) -> str:
        others = view.voters & view.up - {view.leader}
        target = self._one_of(others) if others and self._rng.random() < _NAMED_SHARE else None
        response = await self._client.request(
            view.leader, "PUT", f"/groups/{group_id}/leader", {"target": target}
        )
        return f"leadership moved from node {view.leader} to node {response.json()['leader']}"

    async def _snapshot(self, group_id: int, view: GroupView) -> str:
        node_id = self._one_of(view.with_entries)
        response = await self._client.request(node_id, "POST", f"/groups/{group_id}/snapshot")
        return f"node {node_id} took a snapshot at index {response.json()['index']}"

    async def _change(
        self, group_id: int, view: GroupView, voters: Collection[int], learners: Collection[int]
    ) -> None:
        """Send a membership change to any member, which forwards it to the leader."""
        node_id = self._one_of(view.reachable_members)
        target = {
            "voters": sorted(voters),
            "learners": sorted(learners),
            "expect": view.configuration,
        }
        await self._client.request(node_id, "PUT", f"/groups/{group_id}/members", target)

    def _one_of(self, nodes: Iterable[int]) -> int:
        return self._rng.choice(sorted(nodes))


def _removable(view: GroupView) -> frozenset[int]:
    return view.learners | (view.voters if len(view.voters) > VOTERS_MIN else frozenset())
