"""A learner votes only once its state machine has applied the log."""

from __future__ import annotations

from tests.support.core.harness import E, Network
from trioraft._types import NEVER
from trioraft.core import Applied, WentAstray, why_not_changed

LEARNING, PROMOTED = "(1 2 3) learners (4)", "(1 2 4)"


def with_new_node() -> Network:
    network = Network((1, 2, 3))
    network.elect(1)
    network.propose(1, *[b"x"] * 5)
    network.wait(E)
    network.add_node(4)
    return network


def members(network: Network) -> str:
    return str(network.nodes[2].configuration)


def test_a_hung_learner_is_promoted_only_after_it_recovers() -> None:
    network = with_new_node()
    network.hang(4)
    network.change(1, 1, 2, 4)
    network.wait(20 * E)
    assert (members(network), network.refused) == (LEARNING, [])
    network.go_on(4)  # too few entries for it to report this unasked
    network.wait(E)
    assert members(network) == PROMOTED
    assert network.nodes[1].deadline == NEVER


def test_new_entries_are_not_progress_of_a_hung_learner() -> None:
    network = with_new_node()
    network.hang(4)
    network.change(1, 1, 2, 4)
    for _ in range(32):
        network.propose(1, b"x")
        network.wait(E)
    ((_, error),) = network.refused
    assert "node 4 is not applying the log" in str(error)
    assert why_not_changed(network.nodes[1], network.now) == str(error)
    assert members(network) == LEARNING
    network.go_on(4)
    network.change(1, 1, 2, 4)
    network.wait(E)
    assert members(network) == PROMOTED


def test_a_slow_learner_may_take_any_time() -> None:
    network = with_new_node()
    network.hang(4)
    network.change(1, 1, 2, 4)
    for index in range(1, 7):
        network.wait(20 * E)
        assert (members(network), network.refused) == (LEARNING, [])
        network.step(4, Applied(index))
    network.wait(E)
    assert members(network) == PROMOTED


def test_a_learner_that_diverged_after_its_last_report_is_not_promoted() -> None:
    network = with_new_node()
    network.change(1, 1, 2, 3, learners=[4])
    network.wait(E)
    network.nodes[1].state.members[4].applied = network.nodes[1].commit_index  # type: ignore[union-attr]  # leads
    network.step(4, WentAstray())
    network.change(1, 1, 2, 4)
    network.wait(32 * E)
    ((_, error),) = network.refused
    assert "has diverged" in str(error)
    assert members(network) == LEARNING


def test_the_next_leader_waits_for_the_learner_too() -> None:
    network = with_new_node()
    network.hang(4)
    network.change(1, 1, 2, 4)
    network.wait(E)
    network.transfer(1, 2)
    network.wait(E)
    network.change(2, 1, 2, 4)
    network.wait(5 * E)
    assert members(network) == LEARNING
    network.go_on(4)
    network.wait(E)
    assert members(network) == PROMOTED
