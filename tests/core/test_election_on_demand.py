"""Callers of a replica that has just been reopened do not wait for its election timer."""

from __future__ import annotations

import pytest

from tests.support.core.harness import E, H, Network
from trioraft.core import GroupConfig, LeaderWanted, PreVote, RequestVote, WallClock

LOGS = {1: [1], 2: [1], 3: [1]}


def call(network: Network, *node_ids: int) -> None:
    for node_id in node_ids:
        network.step(node_id, LeaderWanted())
    network.wait(1)


@pytest.mark.parametrize("callers", [(1,), (2,), (3,), (3, 2, 1)])
def test_only_the_first_voter_campaigns_wherever_the_callers_are(callers: tuple[int, ...]) -> None:
    network = Network(logs=LOGS)
    call(network, *callers)
    assert network.leaders == [1]
    network.wait(5 * E)
    votes = {(each.source.node_id, each.term) for each in network.sent if type(each) is RequestVote}
    assert votes == {(1, 2)}


def test_a_first_voter_that_is_down_is_skipped() -> None:
    network = Network(logs=LOGS)
    network.crash(1)
    network.wait(E)
    network.restart(2)
    network.restart(3)
    call(network, 3)
    assert network.leaders == [2]


def test_a_first_voter_that_lacks_entries_makes_the_next_campaign() -> None:
    network = Network(logs={1: [1], 2: [1, 1], 3: [1, 1]})
    call(network, 3)
    assert network.leaders == [2]


def test_a_short_replay_delays_the_election_only_until_it_ends() -> None:
    network = Network(logs=LOGS)
    network.hang(1)
    network.nodes[1].log.commit_index = 1
    call(network, 1)
    network.wait(H)
    assert network.leaders == []
    network.go_on(1)
    network.wait(H // 2)
    assert network.leaders == [1]


@pytest.mark.parametrize(("leader", "restarted"), [(1, 3), (2, 1), (2, 3)])
def test_a_live_leader_stays(leader: int, restarted: int) -> None:
    network = Network()
    network.elect(leader)
    network.restart(restarted)
    network.drop_all()
    network.sent.clear()
    call(network, restarted)
    assert any(type(each) is PreVote for each in network.sent)
    network.wait(5 * E)
    assert {(raft.leader, raft.term) for raft in network.nodes.values()} == {(leader, 1)}


def test_a_lease_promise_from_before_the_restart_holds() -> None:
    network = Network(logs=LOGS, config=GroupConfig(lease_reads=True))
    call(network, 1, 2, 3)
    network.wait(E - 2)
    assert network.sent == []


def test_the_clocks_of_a_majority_must_be_known() -> None:
    network = Network(logs=LOGS)
    clock = network.nodes[1].clock = WallClock()
    clock.peers = {}
    call(network, 1)
    assert network.sent == []
    clock.peers = {2: 0}
    call(network, 1)
    assert network.leaders == [1]


def test_many_callers_cause_one_request() -> None:
    network = Network(logs=LOGS)
    network.cut(3, 1)
    call(network, 3, 3, 3)
    assert len(network.sent) == 1


def test_a_new_group_waits_for_its_other_replicas() -> None:
    network = Network()
    call(network, 1, 2, 3)
    assert network.sent == []
