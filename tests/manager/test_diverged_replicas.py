"""Whole nodes detect and repair divergence from any cause, without false alarms."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import pytest
import trio
import trio.testing

from tests.support.manager.cluster import Cluster, eventually, propose_until_done, running_cluster
from tests.support.manager.divergence import Tables, account_of, told
from trioraft import (
    DigestFailed,
    ReplicaDiffers,
    ReplicaDiffersError,
    ReplicaHealed,
    ReplicasDisagree,
    Replicated,
    command,
    query,
)


class Account(Replicated):
    """An account with a nondeterministic command and a query that modifies the state."""

    def __init__(self) -> None:
        self.value = 0
        self.notes: list[Any] = []
        self.reads = 0

    @command
    def add(self, amount: int) -> int:
        self.value += amount
        return self.value

    @command
    def roll(self) -> None:
        self.notes.append(random.random())

    @query
    def get(self) -> int:
        self.reads += 1
        return self.value


class BlockingAccount(Account):
    blocking = True


async def settle(cluster: Cluster, value: int) -> None:
    """Wait until all running replicas have this value."""
    await eventually(
        lambda: {account_of(cluster, node.node_id).value for node in cluster.running()} == {value}
    )


async def add(cluster: Cluster, count: int = 5) -> None:
    for _ in range(count):
        await propose_until_done(lambda: account_of(cluster, 1).add(1))


@pytest.mark.parametrize("nodes", [3, pytest.param(5, marks=pytest.mark.slow)])
@pytest.mark.parametrize("machine", [Account, BlockingAccount])
@pytest.mark.parametrize("is_leader", [False, True])
async def test_an_attribute_set_on_one_node_is_detected_and_repaired(
    nodes: int, machine: Callable[[], Any], is_leader: bool
) -> None:
    async with running_cluster(machine=machine, nodes=nodes) as cluster:
        with trio.fail_after(60):
            leader = (await cluster.leader()).node_id
            await add(cluster)
            await trio.sleep(3)
            assert not told(cluster, ReplicaDiffers)
            node_id = leader if is_leader else leader % nodes + 1
            account_of(cluster, node_id).value = 99
            await add(cluster)
            await eventually(lambda: node_id in told(cluster, ReplicaDiffers))
            (difference,) = told(cluster, ReplicaDiffers)[node_id]
            assert (difference.node_id, difference.attributes) == (node_id, ("value",))
            assert 0 < difference.agreed < difference.differed
            assert told(cluster, ReplicaDiffers) == {
                each: [difference] for each in (leader, node_id)
            }
            await eventually(lambda: node_id in told(cluster, ReplicaHealed))
            await add(cluster)
            await settle(cluster, 15)
            # The repaired replica is compared again, and now matches.
            await eventually(
                lambda: not any(node.group().status().astray for node in cluster.running())
            )
            assert told(cluster, ReplicaHealed).keys() == {node_id}


@pytest.mark.parametrize(
    "machine", [Account, pytest.param(BlockingAccount, marks=pytest.mark.slow)]
)
async def test_a_nondeterministic_state_machine_is_reported_once_a_minute(machine: Any) -> None:
    async with running_cluster(machine=machine) as cluster:
        with trio.fail_after(300):
            leader = await cluster.leader()
            began = trio.current_time()
            while trio.current_time() < began + 90:
                await account_of(cluster, 2).roll()
                await trio.sleep(2)
            events = told(cluster, ReplicasDisagree)[leader.node_id]
            assert [event.attributes for event in events] == [("notes",)] * 2
            assert leader.group().status().disagreement is not None
            assert not told(cluster, ReplicaDiffers)
            # The group keeps running.
            assert await account_of(cluster, 3).get() == 0


async def test_a_mutating_query_is_detected_without_a_later_command() -> None:
    async with running_cluster(machine=Account) as cluster:
        with trio.fail_after(60):
            leader = await cluster.leader()
            await add(cluster)
            await trio.sleep(5)
            await account_of(cluster, 1).get()
            await eventually(lambda: leader.node_id in told(cluster, ReplicaDiffers))
            assert told(cluster, ReplicaDiffers)[leader.node_id][0].attributes == ("reads",)


async def test_an_idle_group_compares_nothing() -> None:
    async with running_cluster(machine=Account) as cluster:
        with trio.fail_after(300):
            leader = await cluster.leader()
            await add(cluster)
            await trio.sleep(5)
            before = [
                (node.up.counters.turns, node.up.counters.messages_out)
                for node in cluster.running()
            ]
            await trio.sleep(20)
            assert [
                (node.up.counters.turns, node.up.counters.messages_out)
                for node in cluster.running()
            ] == before
            assert leader.group().status().astray == {}


async def test_replicas_are_compared_under_load() -> None:
    """Each replica must compute its digest at exactly the requested index, under load."""
    async with running_cluster(machine=Account) as cluster:
        with trio.fail_after(60):
            leader = await cluster.leader()
            async with trio.open_nursery() as nursery:

                async def load() -> None:
                    while True:
                        await account_of(cluster, leader.node_id).add(1)
                        await trio.sleep(0.005)

                for _ in range(4):
                    nursery.start_soon(load)
                await trio.sleep(3)
                assert not told(cluster, ReplicaDiffers)
                assert not told(cluster, ReplicasDisagree)
                other = leader.node_id % 3 + 1
                account_of(cluster, other).value += 1
                await eventually(lambda: other in told(cluster, ReplicaDiffers), 3)
                (difference,) = told(cluster, ReplicaDiffers)[other]
                assert 0 < difference.agreed < difference.differed
                nursery.cancel_scope.cancel()


class UpgradedAccount(Account):
    """The next release of `Account`, with additional attributes."""

    def __init__(self) -> None:
        super().__init__()
        self.limit = 100
        self.owners = ["nobody"]


@pytest.mark.parametrize("upgraded", [1, 2])
async def test_an_attribute_only_on_upgraded_replicas_is_not_divergence(upgraded: int) -> None:
    kinds = iter([UpgradedAccount] * upgraded + [Account] * 3)
    async with running_cluster(machine=lambda: next(kinds)()) as cluster:  # type: ignore[arg-type]  # noqa: PLW0108  # a new class per call
        with trio.fail_after(60):
            await add(cluster)
            await trio.sleep(5)
            assert not told(cluster, ReplicaDiffers)
            assert not told(cluster, ReplicasDisagree)
            account_of(cluster, 1).value = 7
            await add(cluster)
            await eventually(lambda: 1 in told(cluster, ReplicaDiffers))


async def test_a_rolling_upgrade_is_not_divergence() -> None:
    kind: type[Account] = Account
    async with running_cluster(machine=lambda: kind()) as cluster:  # type: ignore[arg-type]  # noqa: PLW0108  # late binding
        with trio.fail_after(120):
            await add(cluster)
            kind = UpgradedAccount
            for node_id in cluster.node_ids:
                await cluster.nodes[node_id].group().snapshot()
                await cluster.crash(node_id)
                await propose_until_done(
                    lambda node_id=node_id: account_of(cluster, node_id % 3 + 1).add(1)  # type: ignore[misc]  # mypy cannot infer a lambda's defaults
                )
                await cluster.start(node_id)
                await add(cluster)
                await trio.sleep(4)
                assert not told(cluster, ReplicaDiffers)
                assert not told(cluster, ReplicasDisagree)
            # Replicas are still compared, including the new attributes.
            account_of(cluster, 2).limit = 7
            await add(cluster)
            await eventually(lambda: 2 in told(cluster, ReplicaHealed))
            assert told(cluster, ReplicaDiffers)[2][0].attributes == ("limit",)


async def test_a_diverged_learner_is_repaired() -> None:
    async with running_cluster(machine=Account, nodes=4, members={1, 2, 3}) as cluster:
        with trio.fail_after(120):
            leader = await cluster.leader()
            await add(cluster)
            await cluster.join(4)
            await leader.group().change_membership(voters={1, 2, 3}, learners={4})
            await eventually(lambda: account_of(cluster, 4).value == 5)
            account_of(cluster, 4).value = 99
            await add(cluster)
            await eventually(lambda: told(cluster, ReplicaHealed).keys() == {4})
            await settle(cluster, 10)


class OneDigest(Tables):
    def digest(self) -> Any:
        return repr(self.tables).encode()


class NoDigest(Tables):
    def digest(self) -> Any:
        return None


@pytest.mark.parametrize(
    "machine, attributes", [(Tables, ("b",)), (OneDigest, ("state",)), (NoDigest, None)]
)
async def test_a_state_machine_that_defines_a_digest_is_compared(
    machine: Any, attributes: Any
) -> None:
    async with running_cluster(machine=machine) as cluster:
        with trio.fail_after(60):
            leader = await cluster.leader()
            account_of(cluster, leader.node_id % 3 + 1).tables["b"] = 9
            await propose_until_done(lambda: leader.group().propose("a"))
            await trio.sleep(5)
            found = {
                event.attributes
                for events in told(cluster, ReplicaDiffers).values()
                for event in events
            }
            assert found == ({attributes} if attributes else set())


async def test_a_digest_that_raises_is_reported_and_stops_nothing() -> None:
    async with running_cluster(machine=Tables) as cluster:
        with trio.fail_after(60):
            leader = await cluster.leader()
            account_of(cluster, 2).trouble = ValueError("no digest today")
            for _ in range(20):
                await propose_until_done(lambda: leader.group().propose("a"))
                await trio.sleep(1)
            (failure,) = told(cluster, DigestFailed)[2]
            assert str(failure.error) == "no digest today"
            assert told(cluster, DigestFailed).keys() == {2}
            # Comparison still works afterwards.
            account_of(cluster, 2).trouble = None
            account_of(cluster, 3).tables["a"] = 0
            await propose_until_done(lambda: leader.group().propose("b"))
            await eventually(lambda: 3 in told(cluster, ReplicaDiffers))


# --- healing --------------------------------------------------------------------------------------


@pytest.mark.parametrize("machine", [Account, BlockingAccount])
async def test_a_replica_is_repaired_under_load_and_applies_each_command_once(machine: Any) -> None:
    async with running_cluster(machine=machine) as cluster:
        with trio.fail_after(120):
            leader = (await cluster.leader()).node_id
            other = leader % 3 + 1
            done = 0
            async with trio.open_nursery() as nursery:

                async def load() -> None:
                    nonlocal done
                    while other not in told(cluster, ReplicaHealed):
                        await account_of(cluster, other).add(1)
                        done += 1
                        await trio.sleep(0.005)

                for _ in range(4):
                    nursery.start_soon(load)
                await trio.sleep(0.5)
                account_of(cluster, other).value += 1000
            await settle(cluster, done)


async def test_a_repaired_replica_restarts_from_the_repaired_state() -> None:
    """Restoring its own earlier snapshot and log would bring the divergence back."""
    async with running_cluster(machine=Account) as cluster:
        with trio.fail_after(60):
            leader = await cluster.leader()
            other = leader.node_id % 3 + 1
            account_of(cluster, other).value = 1000
            await add(cluster)
            await cluster.nodes[other].group().snapshot()
            await eventually(lambda: other in told(cluster, ReplicaHealed))
            await cluster.crash(other)
            await cluster.start(other)
            await eventually(lambda: account_of(cluster, other).value != 0)
            assert account_of(cluster, other).value == 5


async def test_divergence_is_detected_again_after_a_restart() -> None:
    async with running_cluster(machine=Account) as cluster:
        with trio.fail_after(60):
            leader = await cluster.leader()
            other = leader.node_id % 3 + 1
            account_of(cluster, other).value = 1000
            await add(cluster)
            await cluster.nodes[other].group().snapshot()
            await eventually(lambda: other in told(cluster, ReplicaDiffers))
            await cluster.crash(other)
            await cluster.start(other)
            await eventually(lambda: account_of(cluster, other).value != 0)
            assert account_of(cluster, other).value > 1000
            await eventually(lambda: account_of(cluster, other).value == 5)
            await eventually(lambda: not leader.group().status().astray)


async def test_a_diverged_leader_transfers_leadership_to_a_healthy_replica() -> None:
    async with running_cluster(machine=Account, nodes=5) as cluster:
        with trio.fail_after(60):
            leader = (await cluster.leader()).node_id
            await add(cluster)
            also = leader % 5 + 1
            account_of(cluster, leader).value = account_of(cluster, also).value = 99
            await add(cluster)
            await eventually(lambda: told(cluster, ReplicaHealed).keys() == {leader, also})
            assert (await cluster.leader()).node_id not in {leader, also}
            await settle(cluster, 10)


async def test_an_unrepairable_replica_serves_no_local_reads_and_does_not_lead() -> None:
    async with running_cluster(machine=Tables) as cluster:  # which has no restore()
        with trio.fail_after(60):
            leader = (await cluster.leader()).node_id
            group = cluster.nodes[leader].group()
            await group.propose("a")
            account_of(cluster, leader).tables["a"] = 50
            await group.propose("b")
            await eventually(lambda: leader in told(cluster, ReplicaDiffers))
            await eventually(lambda: not group.is_leader and group.leader is not None)
            # Requests that other replicas can serve still succeed on this node.
            assert await group.propose("a") == 2
            assert await group.read("a") == 2
            assert await group.read("a", level="follower") == 2
            with pytest.raises(
                ReplicaDiffersError, match="until the node is restarted: Tables has no restore"
            ):
                await group.read("a", level="stale")
            with pytest.raises(trio.TooSlowError), trio.fail_after(5):
                await group.read_barrier()
            assert group.status().astray[leader].attributes == ("a",)
            # It still stores the log, so the group survives the loss of another node.
            await cluster.crash(
                next(
                    node_id for node_id in cluster.node_ids if node_id not in {leader, group.leader}
                )
            )
            assert await group.propose("a") == 3
            assert not group.is_leader


async def test_a_diverged_replica_leads_only_while_no_other_has_the_full_log() -> None:
    async with running_cluster(machine=Tables) as cluster:
        with trio.fail_after(120):
            leader = (await cluster.leader()).node_id
            astray, behind = (node_id for node_id in cluster.node_ids if node_id != leader)
            account_of(cluster, astray).tables["a"] = 50
            await cluster.nodes[leader].group().propose("a")
            await eventually(lambda: astray in told(cluster, ReplicaDiffers))
            # It cannot be repaired, so the checks back off.
            before = sum(node.up.counters.messages_out for node in cluster.running())
            await trio.sleep(20)
            assert sum(node.up.counters.messages_out for node in cluster.running()) < before + 40
            await cluster.crash(behind)
            # Only the leader and the diverged replica store this entry.
            await cluster.nodes[leader].group().propose("a")
            await cluster.crash(leader)
            await cluster.start(behind)
            await eventually(lambda: cluster.nodes[behind].group().is_leader, 60)
            assert await cluster.nodes[astray].group().propose("a") == 3
