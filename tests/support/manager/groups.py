"""State machines for a `Cluster`, and common operations on its groups."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import trio
import trio.testing

import trioraft
from tests.support.manager.cluster import Cluster, Journal, SimNode, eventually, propose_until_done
from trioraft import ChangeRefusedError, RaftGroup


class Shelf(Journal):
    """A journal with queries that return its contents or raise errors."""

    declared_errors = (ValueError, LookupError)

    def query(self, query: Any) -> Any:
        match query:
            case "count":
                return len(self.commands)
            case "all":
                return list(self.commands)
            case "set":
                return {1, 2}
            case "exit":
                raise SystemExit
            case ["declared", text]:
                raise LookupError(text)
            case ["bug", text]:
                raise RuntimeError(text)
        return None


async def leader_and_other(cluster: Cluster) -> tuple[SimNode, SimNode]:
    leader = await cluster.leader()
    other = next(node for node in cluster.nodes.values() if node is not leader)
    await other.group().wait_leader()
    return leader, other


class Nothing:
    """Stub `NodeParts` for tests that end before any method runs."""

    node_id, nursery = 1, None
    fence = SimpleNamespace(check=lambda: None)
    duplicates = SimpleNamespace(check_own=lambda: None)


async def change(
    group: RaftGroup, voters: set[int], learners: set[int] = frozenset(), **options: Any
) -> int:  # type: ignore[assignment]
    """Change the membership, retrying after transient rejections."""
    with trio.fail_after(60):
        while True:
            try:
                return await group.change_membership(voters=voters, learners=learners, **options)
            except trioraft.NotLeaderError:
                await trio.sleep(0.05)
            except ChangeRefusedError as error:
                if error.kind not in (
                    "term_not_begun",
                    "change_pending",
                    "joint_in_progress",
                    "learner_behind",
                    "learner_silent",
                ):
                    raise
                await trio.sleep(0.2)


def others(cluster: Cluster, *nodes: SimNode) -> list[SimNode]:
    return [node for node in cluster.running() if node not in nodes and 1 in node.up.groups]


async def applied(node: SimNode, commands: list[Any]) -> None:
    await eventually(lambda: 1 in node.machines and node.machines[1].commands == commands)


async def propose(cluster: Cluster, *commands: str) -> None:
    leader = await cluster.leader()
    for command in commands:
        await propose_until_done(lambda command=command: leader.group().propose(command))
