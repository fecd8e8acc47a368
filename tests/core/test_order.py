"""The order in which the replicas of a group campaign."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.support.core.harness import E, H, Network, make_raft
from trioraft._types import NodeId
from trioraft.core import PreVote
from trioraft.core._replica import order_of

GROUPS = 300


def askers(network: Network) -> list[NodeId]:
    """Return the nodes that have sent pre-votes, in the order of their first one."""
    return list(
        dict.fromkeys(each.source.node_id for each in network.sent if isinstance(each, PreVote))
    )


def lead_and_die(network: Network, *lacking: NodeId) -> None:
    """Elect node 1, then crash it. Each node in `lacking` misses one entry fewer than the last."""
    network.elect(1)
    for node_id in lacking:
        network.cut(1, node_id)
        network.propose(1, b"missed")
        network.deliver()
    network.crash(1)
    network.heal()


def wait_for_pre_vote(network: Network) -> None:
    network.sent.clear()
    end = network.now + 2 * E
    while not askers(network) and network.now < end:
        network.wait(1)


@pytest.mark.parametrize("step", [1, 2, 3, 5, 7, 10, 12, 64, 100, 1000, 1024, 4096, 100_000])
@pytest.mark.parametrize("nodes", [2, 3, 4, 5, 7])
def test_each_node_comes_first_in_as_many_groups_as_any_other(nodes: int, step: int) -> None:
    """Group ids are arbitrary, and applications often allocate them with a fixed stride."""
    orders = [order_of(step * count, range(1, nodes + 1)) for count in range(1, GROUPS + 1)]
    assert all(sorted(order) == [*range(1, nodes + 1)] for order in orders)
    firsts = Counter(order[0] for order in orders)
    mean = GROUPS / nodes
    assert 0.8 * mean < min(firsts.values()) <= max(firsts.values()) < 1.2 * mean


@pytest.mark.parametrize("gone", [1, 2, 3])
def test_the_groups_of_a_dead_node_are_spread_over_the_others(gone: NodeId) -> None:
    orders = [order_of(group_id, (1, 2, 3)) for group_id in range(1, GROUPS + 1)]
    seconds = Counter(order[1] for order in orders if order[0] == gone)
    assert len(seconds) == 2
    assert max(seconds.values()) < 1.2 * min(seconds.values())


def test_each_voter_draws_its_timeout_from_a_separate_range() -> None:
    """Together, the ranges cover the full interval that an unordered replica would use."""
    ranges = []
    for node_id in order_of(7, (1, 2, 3)):
        raft = make_raft(node_id, group_id=7)
        drawn = [raft.draw_timeout() for _ in range(1000)]
        ranges.append((round(min(drawn), -2), round(max(drawn), -2)))
    assert ranges == [(1000, 1300), (1300, 1700), (1700, 2000)]


def test_the_first_voter_gets_a_head_start_at_startup() -> None:
    """The first voter's node may open the group later than the other nodes."""
    deadlines = {
        node_id: [make_raft(node_id, seed=seed).deadline for seed in range(100)]
        for node_id in (1, 2, 3)
    }
    assert E <= min(deadlines[1]) <= max(deadlines[1]) < E + E / 3
    for node_id in (2, 3):
        assert 1.75 * E <= min(deadlines[node_id]) <= max(deadlines[node_id]) < 2 * E


def test_no_voter_campaigns_before_the_others_can_know_that_the_leader_is_dead() -> None:
    """Each node times out from its last echoed node heartbeat, and these differ by up to H."""
    drawn = [make_raft(1, seed=seed).draw_delay() for seed in range(100)]
    assert H <= min(drawn) <= max(drawn) < E / 2


@pytest.mark.parametrize("seed", range(20))
def test_the_next_voter_campaigns_alone_when_the_leader_dies(seed: int) -> None:
    network = Network(seed=seed)
    network.elect(1)
    network.sent.clear()
    network.crash(1)
    network.wait(E + E // 2)  # no delay for the dead node's slot
    assert (network.leader, askers(network)) == (2, [2])


def test_a_leader_that_gives_up_is_not_waited_for() -> None:
    network = Network()
    network.elect(1)
    network.sent.clear()
    network.space(1, available=False)
    network.wait(E // 3)
    assert (network.leader, askers(network)) == (2, [2])


@pytest.mark.parametrize("seed", range(20))
def test_a_voter_steps_in_for_one_that_lacks_entries(seed: int) -> None:
    """Node 2 is first in order but cannot win. Node 3 campaigns without waiting for its slot."""
    network = Network(seed=seed)
    lead_and_die(network, 2)
    wait_for_pre_vote(network)
    assert (network.leader, askers(network)) == (3, [2, 3])


def test_voters_step_in_one_after_the_other() -> None:
    network = Network((1, 2, 3, 4, 5))
    lead_and_die(network, 2, 3)
    wait_for_pre_vote(network)
    assert askers(network) == [2, 3], "node 3 has more than node 2, and less than the others"
    network.wait(H)
    assert (network.leader, askers(network)) == (4, [2, 3, 4])


def test_a_voter_with_a_leader_does_not_step_in() -> None:
    network = Network(logs={1: [1, 1], 2: [1], 3: [1, 1]})
    network.elect(1)
    deadline = network.nodes[3].deadline
    network.inject(PreVote(network.members[2], network.members[3], 9, network.disks[2].start))
    assert (network.nodes[3].deadline, network.leader) == (deadline, 1)
