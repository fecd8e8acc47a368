"""The operator task of ``--churn``.

While clients write and nodes are killed, it changes members and leaders, forces snapshots, and
creates and removes groups.

A failed action is not retried: the next one is chosen from the group's current state. The run fails
if an action is rejected for an undocumented reason, if it takes too long, or if some kind of action
never succeeds.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from typing import Any

import trio

from launcher.churn_actions import ChurnActions
from launcher.nodes import ClusterNodes
from launcher.operator_client import GroupView, NoOutcomeError, OperatorClient, RejectedError
from launcher.scratch_groups import KINDS, SCRATCH_GROUPS, ScratchGroups, StuckError

PACE_SECONDS = 0.4
"""The pause between actions on the groups under load."""
ACTION_SECONDS_MAX = 25.0
"""An action that takes longer counts as stuck. A membership change can wait ten election timeouts
for an unreachable new voter.
"""
DOCUMENTED_KINDS = frozenset(
    {
        *(
            "change_pending",
            "joint_in_progress",
            "learner_behind",
            "learner_silent",
            "stale_expect",
            "term_not_begun",
        ),  # changes
        *("leads", "no_voter", "pending", "silent", "timeout"),  # transfers
        *(
            "busy",
            "dropped",
            "group-exists",
            "group-stopped",
            "no-such-group",
            "not-leader",
        ),  # any request (see `kv_node.http_responses`)
    }
)
"""Reasons for which a valid request can be rejected."""


class Churn:
    """Runs actions on groups 1 to `groups`, one at a time per group, and on scratch groups."""

    def __init__(
        self, nodes: ClusterNodes, groups: int, seed: int, log: Callable[[str], None]
    ) -> None:
        self._log = log
        self._rng = random.Random(f"{seed}/churn")
        self._client = OperatorClient(nodes)
        self._actions = ChurnActions(self._client, self._rng)
        self._idle = set(range(1, groups + 1))
        self.done: Counter[str] = Counter(dict.fromkeys((*self._actions.all, *KINDS), 0))
        self.rejected: Counter[str] = Counter()
        self.unknown = 0
        self._longest = 0.0
        self._problems: list[str] = []
        self._scratch = [
            ScratchGroups(
                nodes, self._client, groups + number, random.Random(f"{seed}/{number}"), self.done
            )
            for number in range(1, SCRATCH_GROUPS + 1)
        ]
        self._over = trio.Event()

    async def run(self) -> None:
        """Run until `stop` is called and all actions in flight have finished."""
        async with trio.open_nursery() as nursery:
            for scratch in self._scratch:
                nursery.start_soon(self._repeat, scratch)
            while not self._over.is_set():
                if self._idle:
                    nursery.start_soon(self._act_on, self._rng.choice(sorted(self._idle)))
                with trio.move_on_after(PACE_SECONDS):
                    await self._over.wait()

    def stop(self) -> None:
        """Start no more actions."""
        self._over.set()

    async def _repeat(self, scratch: ScratchGroups) -> None:
        try:
            while not self._over.is_set():
                await scratch.cycle()
        except StuckError as error:
            self._problems.append(str(error))

    async def _act_on(self, group_id: int) -> None:
        """Run one action on a group, excluding other actions on it."""
        self._idle.remove(group_id)
        try:
            view = await self._client.view(group_id)
            if view is not None:
                await self._perform(self._choose(group_id, view), group_id, view)
        finally:
            self._idle.add(group_id)

    def _choose(self, group_id: int, view: GroupView) -> str:
        """Choose the possible action that has succeeded least often, so that all are covered."""
        return min(
            self._actions.possible(group_id, view),
            key=lambda kind: (self.done[kind], self._rng.random()),
        )

    async def _perform(self, kind: str, group_id: int, view: GroupView) -> None:
        start = trio.current_time()
        try:
            text = await self._actions.all[kind](group_id, view)
        except RejectedError as error:
            text = f"{kind} was rejected: {error.kind}"
            self.rejected[error.kind] += 1
            if error.kind not in DOCUMENTED_KINDS:
                self._problems.append(f"group {group_id}: {kind} was rejected: {error}")
        except NoOutcomeError as error:
            text = f"{kind} has an unknown outcome: {error}"
            self.unknown += 1
        else:
            self.done[kind] += 1
        seconds = trio.current_time() - start
        self._longest = max(self._longest, seconds)
        if seconds > ACTION_SECONDS_MAX:
            self._problems.append(f"group {group_id}: {kind} took {seconds:.1f} s: {text}")
        self._log(f"group {group_id}: {text} ({seconds:.1f} s)")

    def problems(self) -> list[str]:
        """Return the problems found. A kind of action that never succeeded is one, so the run must
        be long enough to cover them all.
        """
        never = [kind for kind, count in self.done.items() if not count]
        problems = [
            *self._problems,
            *(text for scratch in self._scratch for text in scratch.problems),
        ]
        return (
            [*problems, f"these churn actions never succeeded: {', '.join(never)}"]
            if never
            else problems
        )

    def result(self) -> dict[str, Any]:
        """Return the counts, for the report."""
        return {
            "done": dict(self.done),
            "refused": dict(sorted(self.rejected.items())),
            "unknown": self.unknown,
            "longest_act_seconds": round(self._longest, 3),
        }
